"""A rank's position in a process group, which is its newest collective there."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

from zrun.core.ipc.heartbeat import OPS

POINT_TO_POINT: Final = frozenset({"send", "recv", "recv_any_source"})
"""These involve only two ranks, so they do not advance the group's sequence number."""


@dataclass(frozen=True, slots=True)
class GroupPosition:
    """A rank's newest collective in one group.

    `sequence` counts from 1, `inside` means entered but not left, and `bytes` is the size of the rank's input.
    """

    group: int
    sequence: int
    op: str
    bytes: int
    inside: bool
    blocking: bool = False
    """The caller is known to be blocked in the collective."""
    on_device: bool = False
    """This is the newest collective that the device has reached; the host may have enqueued later ones."""
    op_since: int = 0
    """On a device: all of the group's collectives from this sequence number on had the same `op`."""

    def pack(self) -> list[int]:
        """For the wire: five numbers, and a sixth on a device."""
        inside = 2 if self.inside and self.blocking else int(self.inside)
        device = [self.op_since] if self.on_device else []
        return [self.group, self.sequence, OPS.index(self.op), self.bytes, inside, *device]

    @classmethod
    def unpack(cls, packed: Any) -> "GroupPosition":
        """Raises ValueError for malformed input."""
        try:
            group, sequence, op, size, inside, *device = map(int, packed)
        except (TypeError, ValueError) as error:
            raise ValueError(f"invalid group position: {packed!r}") from error
        if not 0 <= op < len(OPS):
            raise ValueError(f"unknown collective {op}")
        return cls(group, sequence, OPS[op], size, bool(inside), inside > 1, bool(device), *device[:1])


def name_collective(op: str, count: int, positions: Sequence[GroupPosition]) -> str:
    """Name a rank's latest collective, `all_reduce #17`, by its number within its group if that is known.

    `count` is the number of collectives that the rank has entered in all groups. `positions` has the newest last.
    """
    return f"{positions[-1].op} #{positions[-1].sequence}" if positions else f"{op} #{count}"
