"""Analyzes the wait-for graph of stalled ranks across process groups.

A rank waits in its oldest unfinished collective, for the members of the group that have not reached it. DDP has several
in flight, one per bucket. Following these edges leads to a rank outside any collective, a rank stuck in an earlier
collective, a cycle (a deadlock across groups), or a collective that all members have entered. Collectives are compared
only within a group. Sends and receives are ignored, because they involve two ranks and say nothing about the others.

A collective is *overtaken* if the rank has since finished a later one in another group, as can happen with
`async_op=True`. A script may leave it pending for as long as it likes, so the rank does not count as waiting in it.

For example, rank 0 is in all_reduce #8 of group A, in which rank 1 has only reached #7. Rank 1 is in all_gather #5 of
group B, in which rank 2 has only reached #4. Rank 2 is in no collective, so it is the culprit, and has `not-arrived`.

A `GroupPosition` is a rank's newest collective in one group, numbered by `sequence`. `blocking` means that the caller
is known to be blocked there. If that collective is #8, the other fields are:

    Unfinished        inside    oldest    first_unfinished
    none              False     None      #8
    #8                True      None      #8
    #6, #7 and #8     True      #6        #6
    #8, overtaken     False     #8        #8
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from zrun.core.ipc.group_position import POINT_TO_POINT, GroupPosition
from zrun.core.strings.formatting import format_ranks

_MAX_LISTED_RANKS: Final = 8
"""The maximum number of ranks in a cycle to describe individually."""
_MAX_SIDES: Final = 4
Standings = Mapping[int, Sequence[GroupPosition]]
"""Each rank's position in every process group that it has used."""
_CollectiveId = tuple[int, int]
"""Identifies one collective: its process group, and its sequence number within that group."""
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


@dataclass(frozen=True, slots=True)
class WaitCause:
    """The cause of a wait.

    `kind` is not-arrived, behind, deadlock, mismatched, stalled-in-collective or inconclusive.
    """

    kind: str
    culprits: tuple[int, ...]
    because: tuple[str, ...]
    """The evidence, as lines for the user."""
    certain: bool = False
    """In a deadlock or mismatch, every culprit is blocked until the others arrive."""
    sides: tuple[int, ...] = ()
    """In a deadlock or mismatch, one rank of each party."""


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
    mismatch = _prove_mismatch(standings)
    # A proved mismatch ends the attempt at once. So it is held back while an awaited rank that has no part in it is
    # outside all collectives, because that rank may be saving.
    if mismatch is not None and set(outside) <= set(mismatch.culprits):
        return mismatch

    # No collective lacks a member, and yet they do not finish.
    if not any(graph.missing.values()):
        stall = WaitCause("stalled-in-collective", tuple(sorted(inside)), ())
        return _find_contradiction(inside, standings) or stall
    if outside:
        return WaitCause("not-arrived", outside, _describe_waits(outside, graph))
    if cycle := _find_cycles(graph, awaited_ranks):
        certain = all(inside[rank].blocking for rank in cycle)
        sides = _first_rank_of_each(
            _group_by({rank: inside[rank] for rank in cycle}, lambda position: str(position.group))
        )
        return WaitCause("deadlock", cycle, _describe_cycle(cycle, graph), certain, sides)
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
    """Report the overtaken collectives, if there are any. Call this only if no rank is inside a collective.

    A rank may be blocked in wait() for one of them, but its heartbeat does not show that. So the cause is inconclusive.
    """
    pending = {
        rank: position.oldest
        for rank, positions in standings.items()
        for position in positions
        if position.oldest is not None
    }
    if not pending:
        return None
    ranks_by_collective = _group_by(pending, lambda position: f"left {position.op} #{position.sequence} pending")
    return WaitCause("inconclusive", tuple(sorted(standings)), (_format_groups(ranks_by_collective),))


def _waits_in(positions: Sequence[GroupPosition]) -> GroupPosition | None:
    """Return the oldest unfinished collective of the group that the rank has entered last."""
    active = [position for position in positions if position.inside and position.op not in POINT_TO_POINT]
    return active[-1].first_unfinished if active else None


def _by_group(standings: Standings) -> list[dict[int, GroupPosition]]:
    """Return one mapping from rank to position for each process group."""
    groups: dict[int, dict[int, GroupPosition]] = {}
    for rank, positions in sorted(standings.items()):
        for position in positions:
            groups.setdefault(position.group, {})[rank] = position
    return [members for _, members in sorted(groups.items())]


def _prove_mismatch(standings: Standings) -> WaitCause | None:
    """Find unfinished collectives that differ, at a sequence number that all members of the group have reached.

    For example, collective #8 is an all_reduce on rank 0, and a broadcast on rank 1.
    """
    for members in _by_group(standings):
        reached_by_all = min(position.sequence for position in members.values())
        # `position.oldest` without `position.inside` means an overtaken collective, which is unfinished too.
        oldest = {
            rank: position.first_unfinished for rank, position in members.items() if position.inside or position.oldest
        }
        newest = {rank: position for rank, position in members.items() if position.inside}
        # A rank may have several collectives in flight, of which only the oldest and the newest are known.
        for pending in (oldest, newest):
            mismatch = find_mismatch(
                {rank: position for rank, position in pending.items() if position.sequence <= reached_by_all}
            )
            if mismatch is None:
                continue

            # The difference proves a hang only if a rank waits for the result. That is so if one is known to be
            # blocked, or if none has gone on to finish a collective in another group.
            parties = [members[rank] for rank in mismatch.culprits]
            if any(position.blocking for position in parties) or all(position.inside for position in parties):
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


def find_mismatch(members: Mapping[int, GroupPosition]) -> WaitCause | None:
    """Detect different operations or sizes at the same sequence number of one group."""
    positions: dict[int, dict[int, GroupPosition]] = {}
    for rank, position in members.items():
        if position.op not in POINT_TO_POINT:
            positions.setdefault(position.sequence, {})[rank] = position

    for sequence, at_sequence in sorted(positions.items()):
        # Each is a split into parties, such as {"all_reduce": [0, 1], "broadcast": [2]}.
        kinds = _group_by(at_sequence, lambda position: position.op)
        sizes = _group_by(at_sequence, lambda position: f"{position.bytes} bytes")
        if len(kinds) > 1:
            parties = kinds
            difference = "different collectives"
        elif len(sizes) > 1 and (op := next(iter(kinds))) in _SAME_SIZE:
            parties = sizes
            difference = f"different sizes in {op} #{sequence}"
        else:
            continue
        because = (f"{difference}: {_format_groups(parties)}",)
        return WaitCause(
            "mismatched", tuple(sorted(at_sequence)), because, certain=True, sides=_first_rank_of_each(parties)
        )
    return None


def _first_rank_of_each(parties: Mapping[str, Sequence[int]]) -> tuple[int, ...]:
    return tuple(ranks[0] for ranks in parties.values())[:_MAX_SIDES]


def _group_by(positions: Mapping[int, GroupPosition], key: Callable[[GroupPosition], str]) -> dict[str, list[int]]:
    ranks_by_label: dict[str, list[int]] = {}
    for rank, position in sorted(positions.items()):
        ranks_by_label.setdefault(key(position), []).append(rank)
    return ranks_by_label


def _format_groups(ranks_by_label: Mapping[str, Sequence[int]]) -> str:
    return "; ".join(f"{format_ranks(ranks)} {label}" for label, ranks in ranks_by_label.items())


def _describe_waits(culprits: Sequence[int], graph: _WaitGraph) -> tuple[str, ...]:
    """Return one line for each collective in which ranks wait for a culprit."""
    named = set(culprits)
    blocked = dict[str, set[int]]()
    for collective, ranks in graph.missing.items():
        if named & set(ranks):
            for rank in (rank for rank, own_collective in graph.collective_of.items() if own_collective == collective):
                blocked.setdefault(f"{graph.inside[rank].op} #{collective[1]}", set()).add(rank)
    return tuple(f"{format_ranks(ranks)} blocked in {where}" for where, ranks in blocked.items())


def _describe_cycle(cycle: Sequence[int], waits: _WaitGraph) -> tuple[str, ...]:
    groups = sorted({waits.inside[rank].group for rank in cycle})
    return tuple(
        f"rank {rank} is in {waits.inside[rank].op} #{waits.inside[rank].sequence} of group "
        f"{groups.index(waits.inside[rank].group) + 1} and waits for "
        f"{format_ranks(other for other in waits.awaited_by(rank) if other in cycle)}"
        for rank in cycle[:_MAX_LISTED_RANKS]
    )
