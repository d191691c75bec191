"""Who waits for whom when accelerators are stalled. Pure.

All hosts enqueue the same collectives, so their counts prove nothing. The evidence is the newest collective that each
device has reached. A stalled device that is ahead of another member of its group waits for that member. If all have
reached the same collective, the communication itself is stuck and no rank can be singled out.
"""

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace

from zrun.core.ipc.group_position import POINT_TO_POINT, GroupPosition
from zrun.core.ipc.heartbeat import RING_SLOTS
from zrun.core.ipc.rows import RankRow, RowFlag
from zrun.core.strings.formatting import format_ranks
from zrun.decisions.hang.collective_rate import IDLE_CPU
from zrun.decisions.hang.roll_call import Diagnosis, ObservedRank
from zrun.decisions.hang.wait_graph import Standings, find_mismatch, find_wait_cause


def resolve_waits(rows: Mapping[int, RankRow], standings: Standings) -> Standings:
    """Put each stalled device inside the first collective that another member has not reached, if there is one."""
    stalled = {rank for rank, row in rows.items() if RowFlag.DEVICE_STALLED in row.flags}
    if not stalled:
        return standings
    known = {rank: [s for s in at if _is_known(s, rows[rank])] for rank, at in standings.items() if rank in rows}
    least: dict[int, int] = {}
    for standing in (standing for at in known.values() for standing in at):
        least[standing.group] = min(standing.sequence, least.get(standing.group, standing.sequence))
    for rank in stalled & known.keys():
        ahead = [s for s in known[rank] if s.on_device and s.sequence > least[s.group]]
        others = [replace(s, inside=False, blocking=False, oldest=None) for s in known[rank] if s not in ahead]
        others.sort(key=lambda standing: standing.on_device)
        known[rank] = others + [_inside_oldest(standing, least[standing.group] + 1) for standing in ahead]
    return known


def _is_known(standing: GroupPosition, row: RankRow) -> bool:
    """A group that has dropped out of the heartbeat's ring is reported at 0, whatever its true count."""
    return standing.on_device or standing.sequence > 0 or row.coll_seq <= RING_SLOTS


def _inside_oldest(standing: GroupPosition, oldest: int) -> GroupPosition:
    same_op = standing.op_since <= oldest
    return replace(standing.back_to(oldest) if same_op else standing, inside=True)


def diagnose_device_stall(seen: Sequence[ObservedRank]) -> Diagnosis | None:
    """None unless a device is stalled and all ranks' positions are known. Expects resolved standings."""
    if not any(s.device_stalled for s in seen) or not all(s.standings and s.recorded for s in seen):
        return None
    if mismatch := _find_mismatch(seen):
        return mismatch
    cause = find_wait_cause({s.rank: s.standings for s in seen})
    awaited = [s for s in seen if cause is not None and s.rank in cause.culprits]
    free = [s for s in seen if not s.blocked]
    if cause is not None and (absent := [s for s in awaited if not s.blocked]):
        return Diagnosis.among(seen, cause.kind, absent, cause.because)
    if free:  # the stalled devices may wait for these ranks in a send or receive, which has no marker
        reason = (
            f"the device of {format_ranks(s.rank for s in seen if s.device_stalled)} is stalled, and others are not"
        )
        idle = all(s.over and s.row.cpu < IDLE_CPU for s in free)  # so they stand still whatever the devices do
        return Diagnosis.among(seen, "behind" if idle else "inconclusive", free if idle else seen, [reason])
    if cause is None:
        reason = "every device has reached the same collectives and none advances: a link or any of them may be stuck"
        return Diagnosis.among(seen, "stalled-in-collective", seen, [reason])
    return Diagnosis.among(seen, "device-stuck" if cause.kind == "not-arrived" else cause.kind, awaited, cause.because)


def compare_devices(standings: Standings) -> dict[int, GroupPosition]:
    """Return the collectives at the position of a group's slowest device, if they differ there."""
    groups: dict[int, dict[int, GroupPosition]] = defaultdict(dict)
    for rank, positions in standings.items():
        for standing in positions:
            if standing.on_device and standing.op not in POINT_TO_POINT:
                groups[standing.group][rank] = standing

    for members in groups.values():
        slowest = min(standing.sequence for standing in members.values())
        there = {rank: s.back_to(slowest) for rank, s in members.items() if s.op_since <= slowest}
        any_known = max((standing.bytes for standing in there.values()), default=0)
        there = {rank: replace(s, bytes=s.bytes or any_known) for rank, s in there.items()}
        if find_mismatch(there):
            return there
    return {}


def _find_mismatch(seen: Sequence[ObservedRank]) -> Diagnosis | None:
    """Name the ranks whose collective differs from that of their group's majority, or else all that were compared."""
    positions = compare_devices({s.rank: s.standings for s in seen})
    cause = find_mismatch(positions)
    if cause is None:
        return None

    group = positions[cause.culprits[0]].group
    group_size = sum(standing.group == group and standing.on_device for s in seen for standing in s.standings)
    [(usual, count)] = Counter(standing.op for standing in positions.values()).most_common(1)
    odd = {rank for rank, standing in positions.items() if standing.op != usual}
    named = odd if odd and 2 * count > group_size else positions.keys()
    diagnosis = Diagnosis.among(seen, "mismatched", [s for s in seen if s.rank in named], cause.because)
    return replace(diagnosis, certain=True, sides=cause.sides)
