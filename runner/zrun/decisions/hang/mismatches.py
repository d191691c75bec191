"""Finds ranks that have called different collectives at the same place in a process group's sequence.

A `GroupPosition` is a rank's newest collective in one group, numbered by `sequence`. The rank may have earlier ones in
flight too, as DDP has one per bucket. `first_unfinished` is the oldest of those, or else the position itself.
"""

from collections.abc import Mapping
from typing import Final

from zrun.core.ipc.group_position import POINT_TO_POINT, GroupPosition
from zrun.decisions.hang.wait_cause import Standings, WaitCause, first_rank_of_each, format_parties, split_into_parties

_SAME_SIZE: Final = frozenset(
    {
        "all_reduce",
        "broadcast",
        "reduce",
        "all_gather",
        "all_gather_into_tensor",
        "reduce_scatter_tensor",
        "allreduce_coalesced",
    }
)
"""Collectives whose recorded size must be equal on all ranks. That of an all-gather is the size of all its outputs."""


def find_mismatch(members: Mapping[int, GroupPosition]) -> WaitCause | None:
    """Detect different operations or sizes at the same sequence number of one group."""
    positions: dict[int, dict[int, GroupPosition]] = {}
    for rank, position in members.items():
        if position.op not in POINT_TO_POINT:
            positions.setdefault(position.sequence, {})[rank] = position

    for sequence, at_sequence in sorted(positions.items()):
        # Each is a split into parties, such as {"all_reduce": [0, 1], "broadcast": [2]}.
        kinds = split_into_parties(at_sequence, lambda position: position.op)
        sizes = split_into_parties(at_sequence, lambda position: f"{position.bytes} bytes")
        if len(kinds) > 1:
            parties = kinds
            difference = "different collectives"
        elif len(sizes) > 1 and (op := next(iter(kinds))) in _SAME_SIZE:
            parties = sizes
            difference = f"different sizes in {op} #{sequence}"
        else:
            continue
        because = (f"{difference}: {format_parties(parties)}",)
        return WaitCause(
            "mismatched",
            tuple(sorted(at_sequence)),
            because,
            certain=True,
            one_rank_per_side=first_rank_of_each(parties),
        )
    return None


def prove_mismatch(standings: Standings) -> WaitCause | None:
    """Find unfinished collectives that differ, at a sequence number that all members of the group have reached.

    For example, collective #8 is an all_reduce on rank 0, and a broadcast on rank 1.
    """
    for members in _by_group(standings):
        reached_by_all = min(position.sequence for position in members.values())
        # A rank has an unfinished collective if it is inside one, or has started an asynchronous one and gone on.
        oldest = {
            rank: position.first_unfinished
            for rank, position in members.items()
            if position.is_inside_collective or position.oldest_unfinished
        }
        newest = {rank: position for rank, position in members.items() if position.is_inside_collective}
        # A rank may have several collectives in flight, of which only the oldest and the newest are known.
        for pending in (oldest, newest):
            mismatch = find_mismatch(
                {rank: position for rank, position in pending.items() if position.sequence <= reached_by_all}
            )
            if mismatch is None:
                continue

            # The difference proves a hang only if a rank waits for the result.
            mismatched = [members[rank] for rank in mismatch.culprits]
            if any(position.is_caller_blocked for position in mismatched):
                return mismatch
            # They also count as waiting if all are still inside: none has finished a collective in another group since.
            if all(position.is_inside_collective for position in mismatched):
                return mismatch
    return None


def describe_mismatch(standings: Standings) -> tuple[str, ...]:
    """Describe a mismatch among the ranks' latest collectives, which they may have left after a failure."""
    cause = find_mismatch(find_mismatched_positions(standings))
    return cause.because if cause is not None else ()


def find_mismatched_positions(standings: Standings) -> dict[int, GroupPosition]:
    """Return each rank's collective in the first mismatch of any group, finished or not. Empty if there is none."""
    for members in _by_group(standings):
        oldest = {rank: position.first_unfinished for rank, position in members.items()}
        for positions in (oldest, members, _align_with_slowest(members)):
            if cause := find_mismatch(positions):
                return {rank: positions[rank] for rank in cause.culprits}
    return {}


def _align_with_slowest(members: Mapping[int, GroupPosition]) -> dict[int, GroupPosition]:
    """Return the positions, with each rank that is one collective ahead of the slowest moved back to that collective.

    Gloo aborts a rank that receives too many bytes in collective #98, but one that receives too few goes on to #99.
    """
    slowest = min(position.sequence for position in members.values())
    aligned = dict(members)
    for rank, position in members.items():
        if position.previous is not None and position.previous.sequence == slowest:
            aligned[rank] = position.previous
    return aligned


def _by_group(standings: Standings) -> list[dict[int, GroupPosition]]:
    """Return one mapping from rank to position for each process group."""
    groups: dict[int, dict[int, GroupPosition]] = {}
    for rank, positions in sorted(standings.items()):
        for position in positions:
            groups.setdefault(position.group, {})[rank] = position
    return [members for _, members in sorted(groups.items())]
