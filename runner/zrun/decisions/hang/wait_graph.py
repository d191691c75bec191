"""Finds the cause of a hang by following which rank waits for which, across process groups.

A rank waits in its oldest unfinished collective, for the members of the group that have not reached it.

For example, rank 0 is in all_reduce #8 of group A, in which rank 1 has only reached #7. Rank 1 is in all_gather #5 of
group B, in which rank 2 has only reached #4. Rank 2 is in no collective, so it is the culprit, and has `not-arrived`.

The input, `standings`, has a GroupPosition for each rank and group: the rank's newest collective there, its `sequence`
number, and whether the rank is still inside it.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from zrun.core.ipc.group_position import POINT_TO_POINT, GroupPosition
from zrun.core.strings.formatting import format_ranks
from zrun.decisions.hang.mismatches import prove_mismatch
from zrun.decisions.hang.wait_cause import Standings, WaitCause, first_rank_of_each, format_parties, split_into_parties

_MAX_LISTED_RANKS: Final = 8
"""The maximum number of ranks in a cycle to describe individually."""
_CollectiveId = tuple[int, int]
"""Identifies one collective: its process group, and its sequence number within that group."""


@dataclass(frozen=True, slots=True)
class _WaitGraph:
    """The wait-for graph.

    Ranks in the same collective wait for the same ranks. Storing edges per collective instead of per pair of ranks lets
    this scale to thousands of ranks. For the example at the top of this module:

        collective_of          {0: (A, 8), 1: (B, 5)}
        missing                {(A, 8): (1,), (B, 5): (2,)}
        awaited_by(0)          (1,)
        all_awaited((A, 8))    {1, 2}
    """

    inside: Mapping[int, GroupPosition]
    """For each waiting rank, the details of the collective that it waits in."""
    collective_of: Mapping[int, _CollectiveId]
    """For each waiting rank, the id of that collective."""
    missing: Mapping[_CollectiveId, tuple[int, ...]]
    """For each of these collectives, the members of its group that have not reached it."""

    def awaited_by(self, rank: int) -> tuple[int, ...]:
        return self.missing[self.collective_of[rank]] if rank in self.collective_of else ()

    def all_awaited(self, start: _CollectiveId) -> frozenset[int]:
        """Return all ranks that this collective waits for, directly or transitively."""
        ranks: set[int] = set()
        visited = {start}
        to_visit = [start]
        while to_visit:
            new_ranks = set(self.missing[to_visit.pop()]) - ranks
            ranks |= new_ranks
            further = {self.collective_of[rank] for rank in new_ranks if rank in self.collective_of} - visited
            visited |= further
            to_visit += further
        return frozenset(ranks)


def find_wait_cause(standings: Standings) -> WaitCause | None:
    """Return the cause of the wait, or None if no rank has an unfinished collective."""
    graph = _build_graph(standings)
    inside = graph.inside
    if not inside:
        return _find_overtaken(standings)

    awaited_ranks = {collective: graph.all_awaited(collective) for collective in graph.missing}
    # The chains of waits end at the ranks that wait for nobody.
    chain_ends = sorted({rank for ranks in awaited_ranks.values() for rank in ranks if not graph.awaited_by(rank)})
    outside = tuple(rank for rank in chain_ends if rank not in inside)

    # Ranks that have called different collectives prove a hang, which ends the attempt at once. That is reported only
    # if every awaited rank outside the collectives is part of the mismatch. Any other such rank may be saving.
    mismatch = prove_mismatch(standings)
    if mismatch is not None and set(outside) <= set(mismatch.culprits):
        return mismatch

    # No collective lacks a member, and yet they do not finish.
    if not any(graph.missing.values()):
        stall = WaitCause("stalled-in-collective", tuple(sorted(inside)), ())
        return _find_contradiction(inside, standings) or stall
    if outside:
        return WaitCause("not-arrived", outside, _describe_waits(outside, graph))
    if cycle := _find_cycles(graph, awaited_ranks):
        return _explain_deadlock(cycle, graph)
    # The chains end at ranks that are stuck in another collective, which all of its members have entered.
    return WaitCause("behind", tuple(chain_ends), _describe_waits(tuple(chain_ends), graph))


def _build_graph(standings: Standings) -> _WaitGraph:
    inside = {
        rank: position
        for rank, positions in sorted(standings.items())
        if (position := _waits_in(positions)) is not None
    }
    collective_of = {rank: (position.group, position.sequence) for rank, position in inside.items()}

    # For each group, the (rank, newest sequence number) of its members.
    members: dict[int, list[tuple[int, int]]] = {}
    for rank, positions in sorted(standings.items()):
        for position in positions:
            members.setdefault(position.group, []).append((rank, position.sequence))

    missing = {
        (group, sequence): tuple(rank for rank, newest in members.get(group, ()) if newest < sequence)
        for group, sequence in sorted(set(collective_of.values()))
    }
    return _WaitGraph(inside, collective_of, missing)


def _find_contradiction(inside: Mapping[int, GroupPosition], standings: Standings) -> WaitCause | None:
    """Detect ranks that are still inside a collective that other ranks have completed.

    The heartbeats then do not show which of them is at fault, so the cause is inconclusive.
    """
    involved: set[int] = set()
    because = []

    collectives = {(position.group, position.sequence, position.op) for position in inside.values()}
    for group, sequence, op in sorted(collectives):
        ranks_past = [
            other
            for other, positions in sorted(standings.items())
            if other not in inside
            and any(position.group == group and position.sequence >= sequence for position in positions)
        ]
        if ranks_past:
            ranks_inside = [
                other for other, position in inside.items() if (position.group, position.sequence) == (group, sequence)
            ]
            involved |= {*ranks_past, *ranks_inside}
            contradiction = (
                f"{format_ranks(ranks_inside)} still in {op} #{sequence}, which {format_ranks(ranks_past)} left"
            )
            because.append(f"{contradiction}: the evidence is inconsistent")
    return WaitCause("inconclusive", tuple(sorted(involved)), tuple(because)) if involved else None


def _find_overtaken(standings: Standings) -> WaitCause | None:
    """Report the collectives that ranks have left pending, if any. Call this only if no rank is inside a collective.

    With `async_op=True`, a rank may start a collective, and then finish a later one in another group. The first one
    remains as `position.oldest_unfinished`. The script may leave it pending for as long as it likes, or may be blocked
    in wait() for it. The heartbeat does not show which, so the cause is inconclusive.
    """
    pending = {
        rank: position.oldest_unfinished
        for rank, positions in standings.items()
        for position in positions
        if position.oldest_unfinished is not None
    }
    if not pending:
        return None
    ranks_by_collective = split_into_parties(
        pending, lambda position: f"left {position.op} #{position.sequence} pending"
    )
    return WaitCause("inconclusive", tuple(sorted(standings)), (format_parties(ranks_by_collective),))


def _waits_in(positions: Sequence[GroupPosition]) -> GroupPosition | None:
    """Return the oldest unfinished collective of the group that the rank has entered last."""
    # Sends and receives are ignored, because they involve two ranks and say nothing about the others.
    active = [position for position in positions if position.is_inside_collective and position.op not in POINT_TO_POINT]
    return active[-1].first_unfinished if active else None


def _find_cycles(graph: _WaitGraph, awaited_ranks: Mapping[_CollectiveId, frozenset[int]]) -> tuple[int, ...]:
    """Return the ranks in cycles that wait for no rank outside the cycle.

    A set of ranks is such a cycle if each of them waits, directly or not, for exactly that set.
    """
    cycle_ranks: set[int] = set()
    for ranks in set(awaited_ranks.values()):
        if ranks and all(
            rank in graph.collective_of and awaited_ranks[graph.collective_of[rank]] == ranks for rank in ranks
        ):
            cycle_ranks |= ranks
    return tuple(sorted(cycle_ranks))


def _describe_waits(culprits: Sequence[int], graph: _WaitGraph) -> tuple[str, ...]:
    """Return one line for each collective in which ranks wait for a culprit."""
    named = set(culprits)
    blocked = dict[str, set[int]]()
    for collective, ranks in graph.missing.items():
        if named & set(ranks):
            for rank in (rank for rank, own_collective in graph.collective_of.items() if own_collective == collective):
                blocked.setdefault(f"{graph.inside[rank].op} #{collective[1]}", set()).add(rank)
    return tuple(f"{format_ranks(ranks)} blocked in {where}" for where, ranks in blocked.items())


def _explain_deadlock(cycle: tuple[int, ...], graph: _WaitGraph) -> WaitCause:
    """Describe a cycle. It is a certain deadlock only if each of its ranks is known to be blocked in its call."""
    positions = {rank: graph.inside[rank] for rank in cycle}
    certain = all(position.is_caller_blocked for position in positions.values())
    sides = first_rank_of_each(split_into_parties(positions, lambda position: str(position.group)))

    groups = sorted({position.group for position in positions.values()})
    because = []
    for rank in cycle[:_MAX_LISTED_RANKS]:
        position = positions[rank]
        collective = f"{position.op} #{position.sequence} of group {groups.index(position.group) + 1}"
        awaited = format_ranks(other for other in graph.awaited_by(rank) if other in cycle)
        because.append(f"rank {rank} is in {collective} and waits for {awaited}")
    return WaitCause("deadlock", cycle, tuple(because), certain, sides)
