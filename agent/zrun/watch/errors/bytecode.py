"""Determines from bytecode whether an exception must propagate out of a function or may be caught in it.

It is used only on `support.BYTECODE_PYTHONS`, and runs none of the script's code. Anything that it does not understand
counts as "may be caught". A `finally` block that raises another exception or ends the process counts as propagation.

The module has two parts:
    Static evaluation of names, attributes, tuples and call targets. Any other expression is UNKNOWN.
    The control flow analysis, which follows every path from a handler.

unwinding.py asks about each frame of a rank whose exception is still on its way up. For a ValueError in a `try` block:

    finally: cleanup()                  ITSELF    it leaves the function
    except KeyError: pass               ITSELF    the clause does not match
    except ValueError: sys.exit(1)      ANOTHER   another exception leaves in its place
    except ValueError: pass             MAY_NOT   the function goes on
    except errors(): pass               MAY_NOT   only running `errors` could tell

An *offset* counts bytes of bytecode, as `f_lasti` does. A *number* is an index into the list of instructions.
"""

import builtins
import dis
import inspect
import io
import os
import sys
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Mapping, Sequence
from enum import Enum
from functools import lru_cache
from types import CodeType, FrameType, FunctionType, ModuleType, TracebackType
from typing import Any, Final, NamedTuple

UNKNOWN: Final = object()
JUMPS: Final = frozenset({*dis.hasjrel, *dis.hasjabs, *getattr(dis, "hasjump", ())})

_GLOBALS: Final = frozenset({"LOAD_GLOBAL", "LOAD_NAME"})
_LOCALS: Final = frozenset({"LOAD_NAME", "LOAD_FAST", "LOAD_FAST_BORROW", "LOAD_FAST_CHECK", "LOAD_DEREF"})
_ATTRIBUTES: Final = frozenset({"LOAD_ATTR", "LOAD_METHOD"})
_CALLS: Final = frozenset({"CALL", "CALL_KW", "CALL_FUNCTION_EX"})


# Static evaluation


class Names(NamedTuple):
    """A function's global, built-in and local namespaces. The locals are fetched only when needed."""

    global_names: Mapping[str, Any]
    builtin: Mapping[str, Any]
    local_names: Callable[[], Mapping[str, Any]]

    @classmethod
    def of_frame(cls, frame: FrameType) -> "Names":
        return cls(frame.f_globals, frame.f_builtins, lambda: _locals_of(frame))

    @classmethod
    def of_globals(cls, global_names: Mapping[str, Any]) -> "Names":
        """For code that is not running: its local names are unknown."""
        builtin = global_names.get("__builtins__", {})
        return cls(global_names, builtin if isinstance(builtin, Mapping) else vars(builtin), dict)

    def load(self, instruction: dis.Instruction) -> Any:
        """Return the value that a load instruction pushes."""
        name = instruction.argval
        if instruction.opname == "LOAD_CONST" or (
            instruction.opname == "LOAD_COMMON_CONSTANT" and isinstance(name, type)
        ):
            return name
        if not isinstance(name, str):
            return UNKNOWN
        if instruction.opname in _LOCALS and (local_names := self.local_names()) and name in local_names:
            return local_names[name]
        if instruction.opname in _GLOBALS:
            return self.global_names.get(name, self.builtin.get(name, UNKNOWN))
        return UNKNOWN


def _locals_of(frame: FrameType) -> Mapping[str, Any]:
    """Return a frame's variables, without keeping an exception alive.

    Before Python 3.13, reading a function's variables leaves a copy of them in its frame.

    An exception in that copy would form a cycle with the frame, and keep the script's models until the next collection.
    So exceptions are removed from the copy, except under a trace function, with which Python writes the copy back.
    """
    frame_copy = frame.f_locals
    variables = dict(frame_copy)
    is_copy = type(frame_copy) is dict and bool(frame.f_code.co_flags & inspect.CO_OPTIMIZED)
    if is_copy and frame.f_trace is None:
        for name, value in variables.items():
            if issubclass(type(value), (BaseException, TracebackType)):
                frame_copy.pop(name, None)
    return variables


def attribute(value: Any, name: str) -> Any:
    """Look up an attribute without running `__getattr__` or descriptors."""
    if value is UNKNOWN:
        return UNKNOWN
    if isinstance(value, ModuleType):
        return vars(value).get(name, UNKNOWN)
    member = inspect.getattr_static(value, name, UNKNOWN)
    return member.__func__ if isinstance(member, staticmethod | classmethod) else member


def evaluate(code: Sequence[dis.Instruction], last: int, names: Names) -> Any:
    """Evaluate the name, attribute or tuple expression that ends at instruction index `last`."""
    return _evaluate(code, last, names)[0]


def _evaluate(code: Sequence[dis.Instruction], last: int, names: Names) -> tuple[Any, int]:
    """Return the value and the index of the expression's first instruction, which is meaningless for UNKNOWN."""
    if last < 0:
        return UNKNOWN, last
    instruction = code[last]
    if instruction.opname in _ATTRIBUTES:
        base, first = _evaluate(code, last - 1, names)
        return attribute(base, str(instruction.argval)), first
    if instruction.opname == "BUILD_TUPLE":
        parts: list[Any] = []
        first = last
        for _ in range(instruction.arg or 0):
            part, first = _evaluate(code, first - 1, names)
            if part is UNKNOWN:
                return UNKNOWN, first
            parts.append(part)
        return tuple(reversed(parts)), first
    return names.load(instruction), last


def find_callee(code: Sequence[dis.Instruction], last: int, names: Names) -> Any:
    """Return the target of the call at instruction index `last`, or UNKNOWN."""
    first = _first_of_call(code, last)
    if first is None:
        return UNKNOWN
    if code[first].opname == "PUSH_NULL":
        first += 1
    value = names.load(code[first])
    for instruction in code[first + 1 : last]:
        if instruction.opname not in _ATTRIBUTES:
            break
        value = attribute(value, str(instruction.argval))
    return value


def _first_of_call(code: Sequence[dis.Instruction], last: int) -> int | None:
    """Find the first instruction that pushes an operand of the call. Return None if a jump intervenes."""
    if not 0 <= last < len(code) or code[last].opname not in _CALLS:
        return None
    # A whole call expression leaves one value on the stack. Walk back until the stack effects add up to that.
    missing = 1
    for number in range(last, -1, -1):
        instruction = code[number]
        if instruction.opcode in JUMPS:
            return None
        missing -= dis.stack_effect(instruction.opcode, instruction.arg, jump=False)
        if missing <= 0:
            return number if missing == 0 else None
    return None


# Control flow analysis


class Propagation(Enum):
    """How an exception leaves a function."""

    MAY_NOT = "it may be caught"
    ITSELF = "it leaves"
    ANOTHER = "it, or one raised in its place, leaves"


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
_NO_OPS: Final = frozenset({"EXTENDED_ARG", "CACHE", "NOP", "NOT_TAKEN"})
_EXIT_FUNCTIONS: Final = (sys.exit, os._exit, os.abort)
_HARMLESS_MODULES: Final = frozenset({"_io", "_thread"})
"""Files and locks, whose __exit__ is written in C."""
_MAX_WITH_DISTANCE: Final = 8
"""Instructions between a with statement's expression and the range that its handler guards."""


class Function(NamedTuple):
    """A disassembled code object."""

    code: list[dis.Instruction]
    offsets: list[int]
    handlers: list[Any]
    """The exception table: an exception between the offsets `start` and `end` goes to the handler at `target`."""

    def handler_of(self, offset: int) -> int | None:
        """Return the offset of the handler for an exception raised at `offset`, or None if there is none."""
        return next((entry.target for entry in self.handlers if entry.start <= offset < entry.end), None)

    def number_at(self, offset: int) -> int:
        """Return the index of the instruction that a frame's `f_lasti` refers to."""
        return bisect_right(self.offsets, offset) - 1

    def number_from(self, offset: int) -> int:
        """Return the index of the first instruction at or after a jump target."""
        return bisect_left(self.offsets, offset)


@lru_cache(maxsize=64)
def disassemble(code: CodeType) -> Function:
    instructions = [instruction for instruction in dis.get_instructions(code) if instruction.opname not in _NO_OPS]
    offsets = [instruction.offset for instruction in instructions]
    return Function(instructions, offsets, dis.Bytecode(code).exception_entries)  # type: ignore[attr-defined]


class FlowAnalysis:
    """Analyzes how `error` propagates through one function.

    It walks the instructions from a handler onwards, along all branches. A path is an instruction's index (`number`),
    together with `how`, which says whether the exception is still `error` or may have been replaced.

    Python compiles the two kinds of handler that test something roughly thus:

        except ValueError: BODY                   with MANAGER: ...

        PUSH_EXC_INFO                             PUSH_EXC_INFO
        LOAD_GLOBAL ValueError                    WITH_EXCEPT_START    calls `__exit__`
        CHECK_EXC_MATCH                           jump if true         to a POP_EXCEPT
        jump if false    to the next clause       RERAISE
        BODY
        POP_EXCEPT       the exception is gone

    So the instruction before CHECK_EXC_MATCH ends the clause's types, and the one before WITH_EXCEPT_START begins the
    handler. After the jump comes the clause's body, or the path on which `__exit__` has suppressed nothing.
    """

    def __init__(self, code: CodeType, names: Names, error: BaseException) -> None:
        self._function = disassemble(code)
        self._names = names
        self._error = error

    def raised_at(self, offset: int, how: Propagation) -> Propagation:
        """Analyze an exception raised at `offset`. `how` says whether another exception may have replaced it."""
        target = self._function.handler_of(offset)
        if target is None:
            return how
        return self._follow([(self._function.number_from(target), how)])

    def handled_at(self, offset: int, how: Propagation) -> Propagation:
        """Analyze a handler that is running at `offset`: an except body, a finally block or an `__exit__` call."""
        return self._follow([(self._function.number_at(offset), how)])

    def after_exit_at(self, offset: int, how: Propagation) -> Propagation:
        """Analyze what follows the `__exit__` call at `offset`, given that it returns a false value."""
        return self._follow([(self._after_jump(self._function.number_at(offset)), how)])

    def taken_by_c(self, offset: int, called: CodeType, how: Propagation) -> bool:
        """Return whether the interpreter may consume the exception, as hasattr and the iteration protocols do.

        The exception comes from the function `called`, which the instruction at `offset` has led to. A `for` loop
        consumes the StopIteration of `__next__` and the IndexError of `__getitem__`. `hasattr`, `getattr` and a
        fallback to `__getattr__` consume an AttributeError. A replaced exception may have any of these types.
        """
        number = self._function.number_at(offset)
        current_op = self._function.code[number].opname
        may_be_replaced = how is Propagation.ANOTHER

        if called.co_name == "__next__" and may_be_replaced:
            return True
        if called.co_name == "__getitem__" and (may_be_replaced or isinstance(self._error, IndexError)):
            # An explicit `x[i]` is a BINARY instruction, and consumes nothing. Any other caller may be iterating.
            return not current_op.startswith("BINARY")

        if not may_be_replaced and not isinstance(self._error, AttributeError):
            return False
        probes_attribute = find_callee(self._function.code, number, self._names) in (hasattr, getattr)
        return probes_attribute or current_op in ("LOAD_ATTR", "LOAD_METHOD")

    def _follow(self, paths: list[tuple[int, Propagation]]) -> Propagation:
        """Follow every path.

        The exception propagates only if each ends in a raise that this function does not catch.
        """
        seen: set[tuple[int, Propagation]] = set()
        outcome = Propagation.ITSELF
        while paths:
            path = paths.pop()
            if path in seen:
                continue
            seen.add(path)

            number, how = path
            instruction = self._function.code[number] if 0 <= number < len(self._function.code) else None
            if instruction is None or instruction.opname in _UNSURE or self._swallows(number):
                return Propagation.MAY_NOT

            if instruction.opname in _RAISES or self._ends_the_script(number):
                is_reraise = instruction.opname == "RERAISE" or instruction.arg == 0  # the latter is a bare `raise`
                if not is_reraise:
                    how = Propagation.ANOTHER
                target = self._function.handler_of(instruction.offset)
                if target is not None:
                    paths.append((self._function.number_from(target), how))
                elif how is Propagation.ANOTHER:
                    outcome = how
            else:
                successors = list(self._successors(number, how))
                if not successors:
                    return Propagation.MAY_NOT
                paths += successors
        return outcome

    def _successors(self, number: int, how: Propagation) -> Iterator[tuple[int, Propagation]]:
        """Yield the successors of an instruction, or nothing if they are unknown."""
        instruction = self._function.code[number]
        if instruction.opname == "WITH_EXCEPT_START":
            if self._exit_propagates(number):
                yield self._after_jump(number), how
        elif instruction.opname == "CHECK_EXC_MATCH":
            yield from self._clause(number, how)
        elif instruction.opname in _UNCONDITIONAL_JUMPS:
            yield self._function.number_from(int(instruction.argval)), how
        else:
            yield number + 1, how
            if instruction.opcode in JUMPS:
                yield self._function.number_from(int(instruction.argval)), how

    def _after_jump(self, number: int) -> int:
        """Return the index after the next conditional jump. Python 3.14 inserts a bool conversion before it."""
        while self._function.code[number].opcode not in JUMPS:
            number += 1
        return number + 1

    def _clause(self, number: int, how: Propagation) -> Iterator[tuple[int, Propagation]]:
        """Yield the body of an except clause if it matches, the next clause if not, and both if unknown."""
        code = self._function.code
        body_start = self._after_jump(number)
        body = (body_start, how)
        # The jump before the body is the one that is taken if the clause does not match.
        next_clause = (self._function.number_from(int(code[body_start - 1].argval)), how)
        if how is Propagation.ITSELF:
            caught_types = evaluate(code, number - 1, self._names)
            if _is_class_or_tuple(caught_types):
                yield body if _matches(self._error, caught_types) else next_clause
                return
        yield from (body, next_clause)

    def _swallows(self, number: int) -> bool:
        """Return whether the instruction clears the exception without re-raising it."""
        code = self._function.code
        return code[number].opname == "POP_EXCEPT" and code[number + 1].opname != "RERAISE"

    def _ends_the_script(self, number: int) -> bool:
        """Return whether the instruction calls sys.exit, exit, quit, os._exit or os.abort."""
        callee = find_callee(self._function.code, number, self._names)
        if callee is UNKNOWN:
            return False
        exit_functions = (*_EXIT_FUNCTIONS, *(getattr(builtins, name, sys.exit) for name in ("exit", "quit")))
        return any(callee is exit_function for exit_function in exit_functions)

    def _exit_propagates(self, number: int) -> bool:
        """Return whether the `__exit__` that this WITH_EXCEPT_START calls is certain to return a false value."""
        code = self._function.code
        handler_offset = self._function.code[number - 1].offset
        guarded_starts = [entry.start for entry in self._function.handlers if entry.target == handler_offset]
        if not guarded_starts:
            return False

        # The instruction that enters the context manager comes shortly before the range that the handler guards.
        start = self._function.number_from(min(guarded_starts))
        for candidate in range(start - 1, max(-1, start - 1 - _MAX_WITH_DISTANCE), -1):
            # Python 3.14 has COPY and LOAD_SPECIAL in place of BEFORE_WITH.
            if code[candidate].opname == "BEFORE_WITH" or (
                code[candidate].opname == "COPY" and code[candidate + 1].opname == "LOAD_SPECIAL"
            ):
                return self._manager_propagates(candidate - 1)
        return False

    def _manager_propagates(self, last: int) -> bool:
        """Return whether the context manager whose expression ends at `last` propagates the exception."""
        callee = find_callee(self._function.code, last, self._names)
        if callee is not UNKNOWN:
            return factory_propagates(callee, self._error)
        manager = evaluate(self._function.code, last, self._names)
        return manager is not UNKNOWN and _class_propagates(type(manager))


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


def factory_propagates(callee: Callable[..., Any], error: BaseException) -> bool:
    """Return whether the result of a class, `open` or a `@contextmanager` function propagates `error`."""
    if isinstance(callee, type):
        return _class_propagates(callee)
    if callee in (open, io.open):
        return True
    # `@contextmanager` returns a function of contextlib's, which wraps the user's generator.
    generator_function = getattr(callee, "__wrapped__", None)
    if (
        isinstance(callee, FunctionType)
        and isinstance(generator_function, FunctionType)
        and callee.__code__.co_filename.endswith("contextlib.py")
    ):
        return _generator_propagates(generator_function, error)
    return False


def _class_propagates(kind: type) -> bool:
    """Return whether the `__exit__` of this class is certain not to suppress an exception."""
    exit_method = next((vars(base)["__exit__"] for base in kind.__mro__ if "__exit__" in vars(base)), None)
    if isinstance(exit_method, FunctionType):
        return always_returns_false(exit_method.__code__)
    return exit_method is not None and kind.__module__ in _HARMLESS_MODULES


def _generator_propagates(function: FunctionType, error: BaseException) -> bool:
    """Return whether the generator propagates an exception thrown at any of its yields."""
    analysis = FlowAnalysis(function.__code__, Names.of_globals(function.__globals__), error)
    yields = [
        instruction.offset for instruction in disassemble(function.__code__).code if instruction.opname == "YIELD_VALUE"
    ]
    return bool(yields) and all(analysis.raised_at(at, Propagation.ITSELF) is not Propagation.MAY_NOT for at in yields)


@lru_cache(maxsize=64)
def always_returns_false(code: CodeType) -> bool:
    """Return whether every return statement returns a false constant."""
    function = disassemble(code)
    jumped_to = {
        int(instruction.argval)
        for instruction in function.code
        if instruction.opcode in JUMPS and isinstance(instruction.argval, int)
    }
    for number, instruction in enumerate(function.code):
        if instruction.opname == "RETURN_CONST" and instruction.argval:
            return False
        if instruction.opname == "RETURN_GENERATOR":
            return False
        if instruction.opname == "RETURN_VALUE":
            before = function.code[number - 1]
            # If a jump leads to the return, as in `return a or None`, the value need not be the preceding constant.
            if before.opname != "LOAD_CONST" or before.argval or instruction.offset in jumped_to:
                return False
    return True
