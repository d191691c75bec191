"""Disassembles a function, and converts between the two ways of naming a place in it.

An *offset* counts bytes of bytecode, as a frame's `f_lasti`, jumps and the exception table do. An *index* counts the
instructions, without those that do nothing.
"""

import dis
from bisect import bisect_left, bisect_right
from functools import lru_cache
from types import CodeType
from typing import Any, Final, NamedTuple

JUMPS: Final = frozenset({*dis.hasjrel, *dis.hasjabs, *getattr(dis, "hasjump", ())})
CONSTANTS: Final = frozenset({"LOAD_CONST", "LOAD_COMMON_CONSTANT", "LOAD_SMALL_INT"})
"""The instructions that push a constant. From Python 3.15 on, None, True and False are common constants."""
_NO_OPS: Final = frozenset({"EXTENDED_ARG", "CACHE", "NOP", "NOT_TAKEN"})


class Disassembly(NamedTuple):
    """A disassembled code object."""

    instructions: list[dis.Instruction]
    offsets: list[int]
    handlers: list[Any]
    """The exception table: an exception between the offsets `start` and `end` goes to the handler at `target`."""

    def handler_of(self, offset: int) -> int | None:
        """Return the offset of the handler for an exception raised at `offset`, or None if there is none."""
        return next((entry.target for entry in self.handlers if entry.start <= offset < entry.end), None)

    def index_at(self, offset: int) -> int:
        """Return the index of the instruction that a frame's `f_lasti` refers to."""
        return bisect_right(self.offsets, offset) - 1

    def index_from(self, offset: int) -> int:
        """Return the index of the first instruction at or after a jump target."""
        return bisect_left(self.offsets, offset)

    def index_after_jump(self, index: int) -> int:
        """Return the index after the next conditional jump. Python 3.14 inserts a bool conversion before it."""
        while self.instructions[index].opcode not in JUMPS:
            index += 1
        return index + 1


@lru_cache(maxsize=64)
def disassemble(code: CodeType) -> Disassembly:
    instructions = [instruction for instruction in dis.get_instructions(code) if instruction.opname not in _NO_OPS]
    offsets = [instruction.offset for instruction in instructions]
    return Disassembly(instructions, offsets, dis.Bytecode(code).exception_entries)  # type: ignore[attr-defined]
