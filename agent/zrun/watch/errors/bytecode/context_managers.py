"""Finds the context manager of a `with` statement in bytecode, and tells whether it can suppress an exception.

A manager suppresses an exception by returning a true value from `__exit__`. One that never does so *propagates* it.
"""

from functools import lru_cache
from types import CodeType, FunctionType
from typing import Final

from zrun.watch.errors.bytecode.disassembly import CONSTANTS, JUMPS, Disassembly, disassemble

_HARMLESS_MODULES: Final = frozenset({"_io", "_thread"})
"""Files and locks, whose __exit__ is written in C."""
_MAX_WITH_DISTANCE: Final = 8
"""Instructions between a with statement's expression and the range that its handler guards."""


def find_manager_expression(function: Disassembly, handler_offset: int) -> int | None:
    """Given the handler of `with EXPRESSION:`, return the index of the expression's last instruction, or None."""
    guarded_starts = [entry.start for entry in function.handlers if entry.target == handler_offset]
    if not guarded_starts:
        return None

    body_start = function.index_from(min(guarded_starts))
    earliest = max(0, body_start - _MAX_WITH_DISTANCE)
    for index in reversed(range(earliest, body_start)):
        if _enters_manager(function, index):
            return index - 1
    return None


def _enters_manager(function: Disassembly, index: int) -> bool:
    opname = function.instructions[index].opname
    if opname == "COPY":  # from Python 3.14 on, this pair is in place of BEFORE_WITH
        return function.instructions[index + 1].opname == "LOAD_SPECIAL"
    return opname == "BEFORE_WITH"


def decorated_generator(callee: object) -> FunctionType | None:
    """If `callee` is the result of `@contextmanager`, return the generator function that was decorated."""
    generator_function = getattr(callee, "__wrapped__", None)
    if not isinstance(callee, FunctionType) or not isinstance(generator_function, FunctionType):
        return None
    # Other decorators set `__wrapped__` too, so check that the wrapper is contextlib's.
    return generator_function if callee.__code__.co_filename.endswith("contextlib.py") else None


def class_propagates(kind: type) -> bool:
    """Return whether the `__exit__` of this class is certain not to suppress an exception."""
    exit_method = next((vars(base)["__exit__"] for base in kind.__mro__ if "__exit__" in vars(base)), None)
    if isinstance(exit_method, FunctionType):
        return always_returns_false(exit_method.__code__)
    return exit_method is not None and kind.__module__ in _HARMLESS_MODULES


@lru_cache(maxsize=64)
def always_returns_false(code: CodeType) -> bool:
    """Return whether every return statement returns a false constant."""
    function = disassemble(code)
    jumped_to = {
        int(instruction.argval)
        for instruction in function.instructions
        if instruction.opcode in JUMPS and isinstance(instruction.argval, int)
    }
    for index, instruction in enumerate(function.instructions):
        if instruction.opname == "RETURN_CONST" and instruction.argval:
            return False
        if instruction.opname == "RETURN_GENERATOR":
            return False  # the call returns a generator or a coroutine, which counts as true
        if instruction.opname == "RETURN_VALUE":
            before = function.instructions[index - 1]
            # If a jump leads to the return, as in `return a or None`, the value need not be the preceding constant.
            if before.opname not in CONSTANTS or before.argval or instruction.offset in jumped_to:
                return False
    return True
