"""Determines from bytecode whether an exception must propagate out of a function or may be caught in it.

For a ValueError in a `try` block:

    finally: cleanup()                  LEAVES
    except KeyError: pass               LEAVES            the clause does not match
    except ValueError: sys.exit(1)      MAY_BE_REPLACED   another exception leaves in its place
    except ValueError: pass             MAY_BE_CAUGHT
    except errors(): pass               MAY_BE_CAUGHT     only running `errors` could tell

Anything that is not understood counts as MAY_BE_CAUGHT. An *offset* counts bytes of bytecode, as a frame's `f_lasti`
does, and an *index* counts instructions.
"""

import builtins
import io
import os
import sys
from enum import Enum
from types import CodeType, FunctionType
from typing import Any, Final

from zrun.watch.errors.bytecode.context_managers import class_propagates, decorated_generator, find_manager_expression
from zrun.watch.errors.bytecode.disassembly import JUMPS, disassemble
from zrun.watch.errors.bytecode.evaluation import UNKNOWN, Names, evaluate, find_callee

_RAISES: Final = frozenset({"RERAISE", "RAISE_VARARGS"})
_UNCONDITIONAL_JUMPS: Final = frozenset(
    {
        "JUMP_FORWARD",
        "JUMP_BACKWARD",
        "JUMP_BACKWARD_NO_INTERRUPT",
        "JUMP",
        "JUMP_NO_INTERRUPT",
    }
)
_UNSURE: Final = frozenset(
    {
        "RETURN_VALUE",
        "RETURN_CONST",
        "CHECK_EG_MATCH",
        "PREP_RERAISE_STAR",
        "END_ASYNC_FOR",
        "CLEANUP_THROW",
        "RETURN_GENERATOR",
        "INTERPRETER_EXIT",
    }
)
"""Instructions that return normally, or that split or inspect an exception (except*, async)."""
_EXIT_FUNCTIONS: Final = (sys.exit, os._exit, os.abort)


class Propagation(Enum):
    """How an exception leaves a function."""

    MAY_BE_CAUGHT = "it may be caught"
    LEAVES = "it leaves"
    MAY_BE_REPLACED = "it, or one raised in its place, leaves"


class FlowAnalysis:
    """Follows `error` through one function, from a handler onwards and along all branches.

    The methods take the `propagation` so far. Once the error may have been replaced, its type decides nothing.
    """

    def __init__(self, code: CodeType, names: Names, error: BaseException) -> None:
        self._function = disassemble(code)
        self._names = names
        self._error = error

    def raised_at(self, offset: int, propagation: Propagation) -> Propagation:
        """Analyze an exception raised at `offset`."""
        target = self._function.handler_of(offset)
        if target is None:
            return propagation
        return self._follow(self._function.index_from(target), propagation)

    def handled_at(self, offset: int, propagation: Propagation) -> Propagation:
        """Analyze a handler that is running at `offset`: an except body, a finally block or an `__exit__` call."""
        return self._follow(self._function.index_at(offset), propagation)

    def raises_again(self, offset: int) -> bool:
        """Return whether the handler that is running at `offset` must end in a raise, whoever catches that."""
        start = self._function.index_at(offset)
        return self._follow(start, Propagation.LEAVES, to_first_raise=True) is not Propagation.MAY_BE_CAUGHT

    def after_exit_at(self, offset: int, propagation: Propagation) -> Propagation:
        """Analyze what follows the `__exit__` call at `offset`, given that it returns a false value."""
        return self._follow(self._function.index_after_jump(self._function.index_at(offset)), propagation)

    def interpreter_may_consume(self, offset: int, called: CodeType, propagation: Propagation) -> bool:
        """Return whether the interpreter may consume the exception, as hasattr and the iteration protocols do.

        The exception comes from the function `called`, which the instruction at `offset` has led to. A `for` loop
        consumes the StopIteration of `__next__` and the IndexError of `__getitem__`. `hasattr`, `getattr` and a
        fallback to `__getattr__` consume an AttributeError. A replaced exception may have any of these types.
        """
        index = self._function.index_at(offset)
        current_op = self._function.instructions[index].opname
        may_be_replaced = propagation is Propagation.MAY_BE_REPLACED

        if called.co_name == "__next__" and may_be_replaced:
            return True
        if called.co_name == "__getitem__" and (may_be_replaced or isinstance(self._error, IndexError)):
            # An explicit `x[i]` is a BINARY instruction, and consumes nothing. Any other caller may be iterating.
            return not current_op.startswith("BINARY")

        if not may_be_replaced and not isinstance(self._error, AttributeError):
            return False
        probes_attribute = find_callee(self._function.instructions, index, self._names) in (hasattr, getattr)
        return probes_attribute or current_op in ("LOAD_ATTR", "LOAD_METHOD")

    def _follow(self, start: int, propagation: Propagation, *, to_first_raise: bool = False) -> Propagation:
        """Walk every path from the instruction `start`. The error leaves only if each ends in an uncaught raise."""
        outcome = Propagation.LEAVES
        paths = [(start, propagation)]
        seen: set[tuple[int, Propagation]] = set()
        while paths:
            index, propagation = paths.pop()
            if (index, propagation) in seen:
                continue
            seen.add((index, propagation))
            if self._may_drop_error(index):
                return Propagation.MAY_BE_CAUGHT

            instruction = self._function.instructions[index]
            if instruction.opname in _RAISES or self._ends_the_script(index):
                is_reraise = instruction.opname == "RERAISE" or instruction.arg == 0  # the latter is a bare `raise`
                if not is_reraise:
                    propagation = Propagation.MAY_BE_REPLACED
                handler = None if to_first_raise else self._function.handler_of(instruction.offset)
                if handler is not None:
                    paths.append((self._function.index_from(handler), propagation))
                elif propagation is Propagation.MAY_BE_REPLACED:
                    outcome = propagation
            else:
                paths += [(successor, propagation) for successor in self._successors(index, propagation)]
        return outcome

    def _may_drop_error(self, index: int) -> bool:
        """Return whether the error may be gone after this instruction."""
        instructions = self._function.instructions
        if not 0 <= index < len(instructions):
            return True

        opname = instructions[index].opname
        if opname == "POP_EXCEPT":
            # This ends a handler. The error survives only in Python's own cleanup code, which re-raises it at once.
            return instructions[index + 1].opname != "RERAISE"
        if opname == "WITH_EXCEPT_START":  # the call of `__exit__`, which is the second instruction of its handler
            return not self._manager_propagates(handler_offset=instructions[index - 1].offset)
        return opname in _UNSURE

    def _ends_the_script(self, index: int) -> bool:
        """Return whether the instruction calls sys.exit, exit, quit, os._exit or os.abort."""
        callee = find_callee(self._function.instructions, index, self._names)
        if callee is UNKNOWN:
            return False
        exit_functions = (*_EXIT_FUNCTIONS, *(getattr(builtins, name, sys.exit) for name in ("exit", "quit")))
        return any(callee is exit_function for exit_function in exit_functions)

    def _successors(self, index: int, propagation: Propagation) -> list[int]:
        """Return the indices of the instructions that may run next."""
        instruction = self._function.instructions[index]
        if instruction.opname == "WITH_EXCEPT_START":
            # The jump after it is taken only if `__exit__` suppresses the error, which has been ruled out.
            return [self._function.index_after_jump(index)]
        if instruction.opname == "CHECK_EXC_MATCH":
            return self._successors_of_clause(index, propagation)
        if instruction.opname in _UNCONDITIONAL_JUMPS:
            return [self._jump_target(index)]
        if instruction.opcode in JUMPS:
            return [index + 1, self._jump_target(index)]
        return [index + 1]

    def _successors_of_clause(self, index: int, propagation: Propagation) -> list[int]:
        """Return the body of an except clause if it matches, the next clause if not, and both if that is unknown.

        Python compiles `except ValueError: BODY` to:

            LOAD_GLOBAL ValueError
            CHECK_EXC_MATCH           at `index`
            POP_JUMP_IF_FALSE         to the next clause
            BODY
        """
        body = self._function.index_after_jump(index)
        next_clause = self._jump_target(body - 1)
        if propagation is Propagation.LEAVES:  # the error has not been replaced, so its type is known
            caught_types = evaluate(self._function.instructions, index - 1, self._names)
            if _is_class_or_tuple(caught_types):
                return [body] if _matches(self._error, caught_types) else [next_clause]
        return [body, next_clause]

    def _jump_target(self, index: int) -> int:
        return self._function.index_from(int(self._function.instructions[index].argval))

    def _manager_propagates(self, handler_offset: int) -> bool:
        """Return whether the `with` statement that has this handler is certain not to suppress the error."""
        expression = find_manager_expression(self._function, handler_offset)
        if expression is None:
            return False

        callee = find_callee(self._function.instructions, expression, self._names)
        if callee is UNKNOWN:  # it may be no call, as in `with lock:`
            manager = evaluate(self._function.instructions, expression, self._names)
            return manager is not UNKNOWN and class_propagates(type(manager))
        if isinstance(callee, type):
            return class_propagates(callee)
        if callee in (open, io.open):
            return True
        # A function with `@contextmanager` gets the error thrown in at its `yield`.
        generator_function = decorated_generator(callee)
        return generator_function is not None and _generator_propagates(generator_function, self._error)


def _generator_propagates(function: FunctionType, error: BaseException) -> bool:
    """Return whether the generator propagates an exception thrown at any of its yields."""
    analysis = FlowAnalysis(function.__code__, Names.of_globals(function.__globals__), error)
    yields = [
        instruction.offset
        for instruction in disassemble(function.__code__).instructions
        if instruction.opname == "YIELD_VALUE"
    ]
    return bool(yields) and all(
        analysis.raised_at(at, Propagation.LEAVES) is not Propagation.MAY_BE_CAUGHT for at in yields
    )


def _is_class_or_tuple(caught_types: Any) -> bool:
    """Return whether a value is a class or a tuple of classes, as an except clause needs."""
    if isinstance(caught_types, tuple):
        return all(_is_class_or_tuple(member) for member in caught_types)
    return isinstance(caught_types, type)


def _matches(error: BaseException, caught_types: Any) -> bool:
    """Match by the MRO and ignore `__instancecheck__`, as an except clause does."""
    if isinstance(caught_types, tuple):
        return any(_matches(error, member) for member in caught_types)
    return caught_types in type(error).__mro__
