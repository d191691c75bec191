"""A rank's position in a process group, which is its newest collective there and its oldest unfinished one.

All ranks of a group must enter the same collectives in the same order, so comparing their positions shows who waits for
whom in a hang. The agent derives the positions from the collectives in each heartbeat block, and reports them to the
coordinator.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from enum import IntEnum
from itertools import takewhile
from typing import Any, Final

from zrun.core.ipc.device_status import DevicePosition
from zrun.core.ipc.heartbeat import OPS
from zrun.core.ipc.heartbeat_reader import CollectiveRecord

POINT_TO_POINT: Final = frozenset({"send", "recv", "recv_any_source"})
"""These involve only two ranks, so they do not advance the group's sequence number."""
_SIZES_FOLLOW: Final = -1
"""A marker in the list of numbers that `GroupPosition.pack` returns."""


class Background(IntEnum):
    """Whether another thread than the training's has called a collective, as for an asynchronous save."""

    NO = 0
    FINISHED = 1
    PENDING = 2


@dataclass(frozen=True, slots=True)
class GroupPosition:
    """A rank's newest collective in one group.

    `sequence` counts from 1, and `bytes` is the size of the first tensor argument. There are two variants:

    - On the host (`positions_in`), it is the newest collective that the rank has called. The rank is *inside* it until
      it, or any later collective, has finished. Only this variant uses `is_caller_blocked`, `oldest_unfinished` and
      `previous`.
    - On a device (`position_on_device`), it is the newest collective that the GPU has reached. Only this variant uses
      `same_op_from_sequence` and `earlier_bytes`.
    """

    group: int
    sequence: int
    op: str
    bytes: int
    is_inside_collective: bool
    is_caller_blocked: bool = False
    """False if that is unknown, or if the call has returned early, as with `async_op=True`."""
    on_device: bool = False
    """This is the newest collective that the device has reached; the host may have enqueued later ones."""
    same_op_from_sequence: int = 0
    """On a device: all of the group's collectives from this sequence number on had the same `op`."""
    oldest_unfinished: "GroupPosition | None" = None
    """None if the group has no unfinished collective, or if that would just repeat this position."""
    earlier_bytes: tuple[int, ...] = ()
    """On a device: the sizes of the collectives just before this one, newest first. They may still be running."""
    previous: "GroupPosition | None" = None
    """The group's collective before this one. `pack` leaves it out, because a report has a separate field for it."""
    background: Background = Background.NO
    """On the host, a rank is never inside a collective in the background, because its training goes on beside that."""

    def back_to(self, sequence: int) -> "GroupPosition":
        """Return the position as it was at `sequence`, which is this collective or an earlier one of the same `op`.

        From #9 with `earlier_bytes=(80, 70, 60)`, going back to #7 gives `bytes=70` and `earlier_bytes=(60,)`. Going
        back to #5 gives `bytes=0`, which means unknown.
        """
        distance = self.sequence - sequence
        sizes = (self.bytes, *self.earlier_bytes)[distance:]
        return replace(self, sequence=sequence, bytes=sizes[0] if sizes else 0, earlier_bytes=sizes[1:])

    @property
    def first_unfinished(self) -> "GroupPosition":
        """The group's oldest unfinished collective, or else this one."""
        return self.oldest_unfinished or self

    def pack(self) -> list[int]:
        """Encode the position for the wire, as [group, sequence, op, bytes, inside] and a tail.

        `inside` is 0 outside the collective, 1 inside it, and 2 if the caller is also blocked. `background` is added to
        it in units of 4. The tails are:

            on the host                              nothing
            on the host, with `oldest_unfinished`    the five numbers of that position
            on a device                              same_op_from_sequence
            on a device, with `earlier_bytes`        same_op_from_sequence, _SIZES_FOLLOW, *earlier_bytes
        """
        inside = 2 if self.is_inside_collective and self.is_caller_blocked else int(self.is_inside_collective)
        numbers = [self.group, self.sequence, OPS.index(self.op), self.bytes, inside + 4 * self.background]
        if self.on_device:
            numbers.append(self.same_op_from_sequence)
            if self.earlier_bytes:
                numbers += [_SIZES_FOLLOW, *self.earlier_bytes]
        elif self.oldest_unfinished:
            numbers += self.oldest_unfinished.pack()
        return numbers

    @classmethod
    def unpack(cls, packed: Any) -> "GroupPosition":
        """Raises ValueError for malformed input."""
        try:
            group, sequence, op, size, inside, *tail = map(int, packed)
        except (TypeError, ValueError) as error:
            raise ValueError(f"invalid group position: {packed!r}") from error
        if not 0 <= op < len(OPS):
            raise ValueError(f"unknown collective {op}")

        background, inside = divmod(inside, 4)
        position = cls(group, sequence, OPS[op], size, bool(inside), inside > 1, background=Background(background))
        # The second number of a host's tail is a sequence number, which is never negative like the marker.
        is_on_device = len(tail) == 1 or tail[1:2] == [_SIZES_FOLLOW]
        if is_on_device:
            return replace(position, on_device=True, same_op_from_sequence=tail[0], earlier_bytes=tuple(tail[2:]))
        return replace(position, oldest_unfinished=cls.unpack(tail[:5])) if tail else position


def unpack_positions(packed_positions: list[list[int]], packed_previous: list[list[int]]) -> list[GroupPosition]:
    """Decode one rank's positions, and give each its group's previous collective. Raises ValueError as unpack does."""
    previous = {position.group: position for position in map(GroupPosition.unpack, packed_previous)}
    positions = map(GroupPosition.unpack, packed_positions)
    return [replace(position, previous=previous.get(position.group)) for position in positions]


def positions_in(records: Sequence[CollectiveRecord], groups: Iterable[int]) -> dict[int, GroupPosition]:
    """Return a rank's position by group, the most recently used last.

    `records` has the oldest first. Any of `groups` without a record has position 0.

    A record's `sequence` counts the collectives of all groups together, and its `group_sequence` those of one group.
    Only the latter is comparable across ranks, so it becomes the position's `sequence`. Say that a rank has started
    three asynchronous collectives, and only the last has finished:

        sequence   group   group_sequence   finished
        11         A       7                no
        12         A       8                no
        13         B       5                yes

    Its position in A is #8, with #7 as `oldest_unfinished`. It is not inside #8, because a later collective has ended.

    A collective in the background only advances its group's position. Such groups come before those of the training.
    """
    positions = {group: GroupPosition(group, 0, "none", 0, is_inside_collective=False) for group in sorted(groups)}
    # `left_at` is 0 until a collective has finished.
    newest_finished = max(
        (record.sequence for record in records if record.left_at and not record.in_background), default=0
    )

    # By group, among the records so far: the first unfinished collective, and the latest, finished or not.
    oldest_unfinished: dict[int, GroupPosition] = {}
    previous: dict[int, GroupPosition] = {}
    for record in records:
        if record.in_background:
            positions[record.group] = _position_in_background(record)
            continue

        is_inside = record.sequence > newest_finished
        is_blocked = is_inside and record.blocking
        position = GroupPosition(record.group, record.group_sequence, record.op, record.bytes, is_inside, is_blocked)

        if not record.left_at and record.op not in POINT_TO_POINT:
            # In `oldest_unfinished`, the flag means unfinished, even if the rank has got through a later collective.
            oldest_unfinished.setdefault(record.group, replace(position, is_inside_collective=True))
        # Attach it unless it is this very position, as when the rank is inside the group's only unfinished collective.
        if record.group in oldest_unfinished and oldest_unfinished[record.group] != position:
            position = replace(position, oldest_unfinished=oldest_unfinished[record.group])

        positions.pop(record.group, None)  # so that the newest comes last
        positions[record.group] = replace(position, previous=previous.get(record.group))
        if record.op not in POINT_TO_POINT:
            previous[record.group] = replace(position, oldest_unfinished=None)
    return dict(sorted(positions.items(), key=lambda item: not item[1].background))


def _position_in_background(record: CollectiveRecord) -> GroupPosition:
    background = Background.FINISHED if record.left_at else Background.PENDING
    return GroupPosition(
        record.group, record.group_sequence, record.op, record.bytes, is_inside_collective=False, background=background
    )


def position_on_device(at: DevicePosition, records: Sequence[CollectiveRecord]) -> GroupPosition:
    """Return a device's position, with the sizes that the host's `records` have of the same operation before it."""
    op = OPS[at.op]
    sizes = {record.group_sequence: record.bytes for record in records if (record.group, record.op) == (at.group, op)}
    # Go back from the previous collective until one is of another operation, or is no longer recorded.
    earlier_sequences = takewhile(sizes.__contains__, range(at.sequence - 1, 0, -1))
    newest = next((record for record in reversed(records) if record.group == at.group), None)
    position = GroupPosition(
        at.group,
        at.sequence,
        op,
        at.size,
        is_inside_collective=False,
        on_device=True,
        same_op_from_sequence=at.op_since,
        # The host has only enqueued it. Whether the device still waits in it follows from the other ranks' positions.
        background=Background.FINISHED if newest is not None and newest.in_background else Background.NO,
    )
    return replace(position, earlier_bytes=tuple(sizes[sequence] for sequence in earlier_sequences))
