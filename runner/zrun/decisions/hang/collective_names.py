"""Names the collectives in a hang report, and the FSDP modules that they serve."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from zrun.core.ipc.group_position import POINT_TO_POINT, GroupPosition
from zrun.core.ipc.heartbeat_reader import CollectiveRecord

_DEVICE_LEAD: Final = 4
"""A device with several streams may have reached this many collectives beyond the one that blocks it."""
_HOST_LEAD: Final = 1
"""A host may get through a collective that fails on a peer, and then waits in the next one."""


def collective_key(group: int, sequence: int) -> str:
    return f"{group}:{sequence}"


def find_modules(
    positions: Iterable[GroupPosition], records: Iterable[CollectiveRecord], names: Mapping[int, str]
) -> dict[str, str]:
    """Name the FSDP module of each collective in which the rank may be stuck, as in `{"0:17": "layers.3"}`.

    Those are each group's oldest unfinished collective and its newest few. A record has only its module's number, which
    `names` translates.
    """
    candidates = set()
    for position in positions:
        lead = _DEVICE_LEAD if position.on_device else _HOST_LEAD
        for sequence in (position.first_unfinished.sequence, *range(position.sequence - lead, position.sequence + 1)):
            candidates.add((position.group, sequence))

    return {
        collective_key(record.group, record.group_sequence): names[record.module]
        for record in records
        if record.module in names and (record.group, record.group_sequence) in candidates
    }


def name_collective(op: str, count: int, positions: Sequence[GroupPosition]) -> str:
    """Name the collective that a rank waits in, or else its latest, by its number within its group if that is known.

    `count` is the number of collectives that the rank has entered in all groups. `positions` has the newest last.
    """
    if not positions:
        return f"{op} #{count}"
    newest = positions[-1]
    named = newest if newest.op in POINT_TO_POINT else newest.first_unfinished
    return f"{named.op} #{named.sequence}"
