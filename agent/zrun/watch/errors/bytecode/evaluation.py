"""Finds the value of a simple expression in bytecode, without running any of the script's code.

To judge `except (KeyError, requests.Timeout):` or `with torch.no_grad():`, zrun must know what those names stand for.
It understands names, attributes, tuples and the targets of calls. Any other expression is UNKNOWN.

An instruction's operands come before it. So an expression is given by its last instruction, and is read backwards.
"""

import dis
import inspect
from collections.abc import Callable, Mapping, Sequence
from types import FrameType, ModuleType, TracebackType
from typing import Any, Final, NamedTuple

from zrun.watch.errors.bytecode.disassembly import JUMPS

UNKNOWN: Final = object()
_GLOBALS: Final = frozenset({"LOAD_GLOBAL", "LOAD_NAME"})
_LOCALS: Final = frozenset({"LOAD_NAME", "LOAD_FAST", "LOAD_FAST_BORROW", "LOAD_FAST_CHECK", "LOAD_DEREF"})
_ATTRIBUTES: Final = frozenset({"LOAD_ATTR", "LOAD_METHOD"})
_CALLS: Final = frozenset({"CALL", "CALL_KW", "CALL_FUNCTION_EX"})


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
        name = instruction.argval  # for a constant, this is the value itself
        if instruction.opname == "LOAD_CONST":
            return name
        if instruction.opname == "LOAD_COMMON_CONSTANT" and isinstance(name, type):
            return name
        if not isinstance(name, str):
            return UNKNOWN  # the instruction does not load a single name
        if instruction.opname in _LOCALS and (local_names := self.local_names()) and name in local_names:
            return local_names[name]
        if instruction.opname in _GLOBALS:
            return self.global_names.get(name, self.builtin.get(name, UNKNOWN))
        return UNKNOWN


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

    # For `torch.autocast("cuda")`, load `torch`, follow `.autocast`, and stop at the first argument. Some versions of
    # Python begin with PUSH_NULL, a placeholder for `self`.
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
    for index in range(last, -1, -1):
        instruction = code[index]
        if instruction.opcode in JUMPS:
            return None
        missing -= dis.stack_effect(instruction.opcode, instruction.arg, jump=False)
        if missing <= 0:
            return index if missing == 0 else None
    return None


def attribute(value: Any, name: str) -> Any:
    """Look up an attribute without running `__getattr__` or descriptors."""
    if value is UNKNOWN:
        return UNKNOWN
    if isinstance(value, ModuleType):
        return vars(value).get(name, UNKNOWN)
    member = inspect.getattr_static(value, name, UNKNOWN)
    return member.__func__ if isinstance(member, staticmethod | classmethod) else member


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
