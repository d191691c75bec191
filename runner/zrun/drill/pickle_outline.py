"""Reads the structure of a pickle from its opcodes. Nothing that the pickle names is imported or called.

tensor_digests.py must find the tensors in a file of `torch.save`. Loading it would need torch and the user's classes,
and could run any code. So this reader builds only containers and literals, with placeholders for all else.
"""

import pickletools
from dataclasses import dataclass, field
from typing import IO, Any, Final

# These tables are keyed by the names of opcodes. A size is the number of operands that the opcode takes off the stack.
_CONSTANTS: Final = {"NONE": None, "NEWTRUE": True, "NEWFALSE": False}
_EMPTY: Final = {"EMPTY_DICT": dict, "EMPTY_LIST": list, "EMPTY_SET": list, "EMPTY_TUPLE": tuple}
_TUPLE_SIZES: Final = {"TUPLE1": 1, "TUPLE2": 2, "TUPLE3": 3}
_CALL_SIZES: Final = {"REDUCE": 2, "NEWOBJ": 2, "NEWOBJ_EX": 3}
_IGNORED: Final = frozenset({"PROTO", "FRAME"})


@dataclass(eq=False)
class Outline:
    """A placeholder for a class or function, or for the result of calling one.

    For example, `OrderedDict(a=1)` becomes `Outline("OrderedDict", (), {"a": 1})`.
    """

    name: str
    arguments: tuple[Any, ...] = ()
    contents: dict[Any, Any] = field(default_factory=dict)
    """Its items and its attributes."""


@dataclass(frozen=True)
class Reference:
    """A persistent id, by which torch refers to a storage."""

    value: Any


def read_outline(file: IO[bytes]) -> Any:
    """Return the pickled value, with an Outline for each object. Raises any exception for a malformed pickle."""
    reader = _Reader()
    for opcode, argument, _ in pickletools.genops(file):
        if opcode.name == "STOP":
            break
        reader.apply(opcode.name, argument, is_literal=opcode.arg is not None and not opcode.stack_before)
    return reader.stack.pop()


class _Reader:
    """The stack machine of pickle's binary protocols. A mark opens a new stack, which a later opcode takes whole."""

    def __init__(self) -> None:
        self.stack: list[Any] = []
        self._outer: list[list[Any]] = []
        """The stacks that MARK has put aside, innermost last."""
        self._memo: dict[int, Any] = {}
        """The values that the pickle may refer to again, by number."""

    def apply(self, name: str, argument: Any, *, is_literal: bool) -> None:
        """Execute the opcode `name`. A literal is one that only pushes its argument, such as a number or a string."""
        if name in _IGNORED:
            return

        match name:
            case "MARK":
                self._outer.append(self.stack)
                self.stack = []
            case "BINPUT" | "LONG_BINPUT" | "MEMOIZE":
                # MEMOIZE has no argument, and uses the next free number.
                self._memo[len(self._memo) if argument is None else argument] = self.stack[-1]
            case "POP":
                self.stack.pop()
            case "POP_MARK":
                self._take_marked()
            case "APPEND" | "APPENDS" | "ADDITEMS":
                items = self._take(1) if name == "APPEND" else self._take_marked()
                _extend(self.stack[-1], items)
            case "SETITEM" | "SETITEMS":
                items = self._take(2) if name == "SETITEM" else self._take_marked()
                target = self.stack[-1]
                contents = target.contents if isinstance(target, Outline) else target
                # Keys and values alternate.
                contents.update(zip(items[::2], items[1::2], strict=True))
            case "BUILD":
                # This is where unpickling would call `__setstate__`.
                state = self.stack.pop()
                self.stack[-1].contents.update(state if isinstance(state, dict) else {"state": state})
            case _:
                value = self._create(name, argument, is_literal=is_literal)
                self.stack.append(value)

    def _create(self, name: str, argument: Any, *, is_literal: bool) -> Any:
        """Return the value that an opcode pushes, taking its operands off the stack."""
        if name in _CONSTANTS:
            value: Any = _CONSTANTS[name]
        elif name in _EMPTY:
            value = _EMPTY[name]()
        elif name in _TUPLE_SIZES:
            value = tuple(self._take(_TUPLE_SIZES[name]))
        elif name in {"TUPLE", "FROZENSET"}:
            value = tuple(self._take_marked())
        elif name in _CALL_SIZES:
            called, arguments, *_ = self._take(_CALL_SIZES[name])
            value = Outline(called.name, arguments)
        elif name == "GLOBAL":  # its argument is "module name"
            value = Outline(argument.partition(" ")[2])
        elif name == "STACK_GLOBAL":
            _module, global_name = self._take(2)
            value = Outline(global_name)
        elif name in {"BINGET", "LONG_BINGET"}:
            value = self._memo[argument]
        elif name == "BINPERSID":
            value = Reference(self.stack.pop())
        elif is_literal:
            value = argument
        else:
            raise ValueError(f"the opcode {name} is not supported")

        return value

    def _take(self, count: int) -> list[Any]:
        """Pop `count` values, and return them in the order in which they were pushed."""
        return [self.stack.pop() for _ in range(count)][::-1]

    def _take_marked(self) -> list[Any]:
        """Pop all values since the last MARK."""
        items = self.stack
        self.stack = self._outer.pop()
        return items


def _extend(target: Any, items: list[Any]) -> None:
    """Append to a list. An Outline stores the items under their indices."""
    if isinstance(target, Outline):
        target.contents.update(enumerate(items, len(target.contents)))
    else:
        target.extend(items)
