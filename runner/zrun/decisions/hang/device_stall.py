"""Finds out which ranks wait for which when accelerators are stalled.

All hosts enqueue the same collectives, so their counts prove nothing. The evidence is the newest collective that each
device has reached. A stalled device that is ahead of another member of its group waits for that member. If all have
reached the same collective, the communication itself is stuck and no rank can be singled out.

For example, both hosts have enqueued all_reduce #20, but rank 0's GPU has reached #17 and rank 1's only #16.
`resolve_waits` marks rank 0 as waiting inside #17. `diagnose_device_stall` then follows that wait, and reports rank 1's
device as stuck. The hang detector calls the two in that order.

`standings` maps each rank to its *positions*, one for each process group. A position has the `sequence` number and `op`
of the newest collective that the rank's host has entered or, if `on_device`, that its device has reached.
"""

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace

from zrun.core.ipc.group_position import POINT_TO_POINT, GroupPosition
from zrun.core.ipc.heartbeat import RING_SLOTS
from zrun.core.ipc.rows import RankRow, RowFlag
from zrun.core.strings.formatting import format_ranks
from zrun.decisions.hang.collective_rate import IDLE_CPU
from zrun.decisions.hang.diagnosis import Diagnosis, ObservedRank
from zrun.decisions.hang.mismatches import find_mismatch
from zrun.decisions.hang.wait_cause import Standings
from zrun.decisions.hang.wait_graph import find_wait_cause


def resolve_waits(rows: Mapping[int, RankRow], standings: Standings) -> Standings:
    """Put each stalled device inside the first collective that another member has not reached, if there is one."""
    stalled = {rank for rank, row in rows.items() if RowFlag.DEVICE_STALLED in row.flags}
    if not stalled:
        return standings

    reliable: dict[int, list[GroupPosition]] = {}
    for rank, positions in standings.items():
        if rank in rows:
            reliable[rank] = [position for position in positions if _is_reliable(position, rows[rank])]

    reached_by_all: dict[int, int] = {}  # by group, the newest collective that all members have reached
    for positions in reliable.values():
        for position in positions:
            reached_by_all[position.group] = min(
                position.sequence, reached_by_all.get(position.group, position.sequence)
            )

    for rank in stalled & reliable.keys():
        reliable[rank] = _mark_waits(reliable[rank], reached_by_all)
    return reliable


def _mark_waits(positions: list[GroupPosition], reached_by_all: Mapping[int, int]) -> list[GroupPosition]:
    """Return a stalled device's positions, marked as waiting in just those groups where it is ahead of a member."""
    ahead = [
        position for position in positions if position.on_device and position.sequence > reached_by_all[position.group]
    ]
    waits = [_waiting_inside(position, reached_by_all[position.group] + 1) for position in ahead]

    # The device waits in none of its other groups, whatever its host has entered there.
    others = [
        replace(position, is_inside_collective=False, is_caller_blocked=False, oldest_unfinished=None)
        for position in positions
        if position not in ahead
    ]
    # A rank's last position counts as its newest. So the order is: the host's, the device's, and then its waits.
    others.sort(key=lambda position: position.on_device)
    return others + waits


def _is_reliable(position: GroupPosition, row: RankRow) -> bool:
    """Return whether a position is reliable.

    The heartbeat keeps only a rank's last RING_SLOTS collectives. A group without any among them is reported at 0,
    whatever its true count.
    """
    return position.on_device or position.sequence > 0 or row.collectives_entered <= RING_SLOTS


def _waiting_inside(position: GroupPosition, oldest: int) -> GroupPosition:
    """Mark a position as waiting, and move it back to the collective numbered `oldest` if that one's `op` is known."""
    # A position knows only the latest run of equal operations, such as all_reduce from #15 to #17.
    is_op_known = position.same_op_from_sequence <= oldest
    return replace(position.back_to(oldest) if is_op_known else position, is_inside_collective=True)


def diagnose_device_stall(live_ranks: Sequence[ObservedRank]) -> Diagnosis | None:
    """Return the cause of a stall of devices, or None if none is stalled or a rank's position is unknown.

    The ranks' positions must come from `resolve_waits`.
    """
    if not any(observed.device_stalled for observed in live_ranks):
        return None
    if not all(observed.group_positions and observed.records_collectives for observed in live_ranks):
        return None
    if mismatch := _diagnose_device_mismatch(live_ranks):
        return mismatch

    # Follow the waits across the groups. The cause's `culprits` are the ranks at which they end.
    cause = find_wait_cause({observed.rank: observed.group_positions for observed in live_ranks})
    awaited = [observed for observed in live_ranks if cause is not None and observed.rank in cause.culprits]
    # A rank that others wait for, and that waits for nothing itself, is to blame.
    if cause is not None and (culprits := [observed for observed in awaited if not observed.awaits_peers_or_device]):
        return Diagnosis.with_others_waiting(live_ranks, cause.kind, culprits, cause.because)
    if unblocked := [observed for observed in live_ranks if not observed.awaits_peers_or_device]:
        return _diagnose_unseen_wait(live_ranks, unblocked)

    if cause is None:
        reason = "every device has reached the same collectives and none advances: a link or any of them may be stuck"
        return Diagnosis.with_others_waiting(live_ranks, "stalled-in-collective", live_ranks, [reason])
    # Every awaited rank is blocked itself. If it has not arrived, then its device is stuck before the collective.
    kind = "device-stuck" if cause.kind == "not-arrived" else cause.kind
    return Diagnosis.with_others_waiting(live_ranks, kind, awaited, cause.because)


def _diagnose_unseen_wait(live_ranks: Sequence[ObservedRank], unblocked: list[ObservedRank]) -> Diagnosis:
    """Judge a stall in which the `unblocked` ranks wait for nothing, and no collective waits for them.

    The stalled devices may still wait for them in a send or receive, as in a pipeline. No position shows that.
    """
    stalled_ranks = format_ranks(observed.rank for observed in live_ranks if observed.device_stalled)
    reason = f"the device of {stalled_ranks} is stalled, and others are not"
    # Blame them only if all are past their timeout and use no CPU. Otherwise they may still be working.
    if all(observed.is_past_timeout and observed.row.cpu_cores_used < IDLE_CPU for observed in unblocked):
        return Diagnosis.with_others_waiting(live_ranks, "behind", unblocked, [reason])
    return Diagnosis.with_others_waiting(live_ranks, "inconclusive", live_ranks, [reason])


def compare_devices(standings: Standings) -> dict[int, GroupPosition]:
    """Find a group whose devices disagree about the collective that its slowest device has reached.

    Returns each rank's version of that collective, or nothing if all groups agree.
    """
    groups: dict[int, dict[int, GroupPosition]] = defaultdict(dict)
    for rank, positions in standings.items():
        for position in positions:
            if position.on_device and position.op not in POINT_TO_POINT:
                groups[position.group][rank] = position

    for members in groups.values():
        slowest = min(position.sequence for position in members.values())
        # Move each device back to that collective. Leave out those whose operation there is no longer known.
        at_slowest = {
            rank: position.back_to(slowest)
            for rank, position in members.items()
            if position.same_op_from_sequence <= slowest
        }
        # A size of 0 is unknown, and must not count as a difference.
        known_size = max((position.bytes for position in at_slowest.values()), default=0)
        at_slowest = {
            rank: replace(position, bytes=position.bytes or known_size) for rank, position in at_slowest.items()
        }
        if find_mismatch(at_slowest):
            return at_slowest
    return {}


def _diagnose_device_mismatch(live_ranks: Sequence[ObservedRank]) -> Diagnosis | None:
    """Name the ranks whose collective differs from that of their group's majority, or else all that were compared."""
    positions = compare_devices({observed.rank: observed.group_positions for observed in live_ranks})
    cause = find_mismatch(positions)
    if cause is None:
        return None

    # Some members may not have been compared, so the majority is counted against all devices of the group.
    group = positions[cause.culprits[0]].group
    group_size = sum(
        position.group == group and position.on_device
        for observed in live_ranks
        for position in observed.group_positions
    )
    [(usual_op, usual_count)] = Counter(position.op for position in positions.values()).most_common(1)
    deviating_ranks = {rank for rank, position in positions.items() if position.op != usual_op}
    has_majority = 2 * usual_count > group_size
    blamed_ranks = deviating_ranks if deviating_ranks and has_majority else positions.keys()
    culprits = [observed for observed in live_ranks if observed.rank in blamed_ranks]
    diagnosis = Diagnosis.with_others_waiting(live_ranks, "mismatched", culprits, cause.because)
    return replace(diagnosis, certain=True, one_rank_per_side=cause.one_rank_per_side)
