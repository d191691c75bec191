"""Puts the diagnosis of a stall into one line, the *roll call*: `3 of 4 ranks in all_reduce #17; rank 2 missing`.

A rank's `row` is its latest heartbeat. A *meeting* is one of zrun's own exchanges among all ranks, as opposed to a
collective of the script.
"""

from collections import Counter
from collections.abc import Sequence
from typing import Final

from zrun.core.ipc.group_position import GroupPosition
from zrun.core.ipc.rows import RankRow, RowFlag
from zrun.core.strings.formatting import format_ranks
from zrun.decisions.hang.collective_rate import IDLE_CPU
from zrun.decisions.hang.diagnosis import Diagnosis, ObservedRank
from zrun.decisions.hang.timeouts import Limit

BUSY_CPU: Final = 0.8
"""A rank that uses this many cores is described as busy, even if its main thread is not running."""
_MAX_LISTED_RANKS: Final = 4
"""The maximum number of ranks to describe individually."""


def summarize_stall(diagnosis: Diagnosis, total: int) -> str:
    """Summarize a stall: `3 of 4 ranks in all_reduce #17; rank 2 missing (phase step, step 41, batch …)`."""
    culprits = diagnosis.culprits
    waiting = diagnosis.waiting_ranks
    because = "; ".join(diagnosis.because)
    who = format_ranks(observed.rank for observed in culprits)
    others = f"{len(_without_bystanders(waiting))} of {total} ranks"
    who_or_all = who
    if len(culprits) == total:
        who_or_all = f"all {total} ranks" if total > 1 else "the only rank"

    collective = collective_of(diagnosis)
    duration = f"{min(observed.no_progress_s for observed in culprits):.1f} s"
    details = format_details(culprits)
    first_details = format_details(culprits[:1])  # for the kinds in which all culprits are in the same situation

    match diagnosis.kind:
        case "not-arrived" if collective:
            verb = "in" if any(observed.awaits_peers_or_device for observed in waiting) else "past the entry of"
            return f"{others} {verb} {collective}; {who} missing{details}"
        case "behind" if waiting and all(observed.joins_group for observed in waiting):
            return f"{others} creating a process group; {who} missing{details}"
        case "all-stuck" if all(observed.joins_group for observed in culprits):
            return f"{who_or_all} creating a process group{first_details}"
        case "not-arrived" | "behind" if waiting and all(observed.row.is_in_meeting for observed in waiting):
            return f"{others} waiting; {who} missing{details}"
        case "behind" if collective and culprits[0].is_in_collective and RowFlag.GIL_HELD in culprits[0].row.flags:
            # Without the GIL, the rank cannot record that it has left its last collective.
            return f"{others} in {collective}; {who} missing{details}"
        case "behind" if collective and culprits[0].is_in_collective:
            return f"{others} in {collective}; {who} still in {culprits[0].collective_label}{details}"
        case "device-stuck" if all(observed.row.is_in_meeting for observed in waiting):
            return f"the device of {who} is stuck{details}"
        case "device-stuck":
            return f"{others} in {collective}; the device of {who} is stuck before it{details}"
        case "stalled-in-collective" if culprits[0].device_stalled:
            return f"{who_or_all} stalled for {duration} after reaching {collective}{first_details}"
        case "stalled-in-collective":
            return f"all {total} ranks in {collective} for {duration} without completing it{first_details}"
        case "mismatched":
            difference = (
                diagnosis.because[0] if diagnosis.because else f"different collectives: {list_by_collective(culprits)}"
            )
            return f"ranks are in {difference}{_format_sides(diagnosis)}"
        case "deadlock":
            return f"{who} wait for each other across groups: {because}{_format_sides(diagnosis)}"
        case "inconclusive":
            return f"{who} without progress for {duration} with no clear cause: {because}{details}"
        case "all-in-loader":
            return f"{who_or_all} in the data loader for {duration}{first_details}"
        case "all-stuck":
            return f"{who_or_all} without progress for {duration}, none in a collective{first_details}"
        case _:
            furthest = max((observed.row.step for observed in waiting), default=0)
            return f"{who} behind: no progress for {duration}{details}, others at step {furthest}"


def collective_of(diagnosis: Diagnosis) -> str | None:
    """Return the most common collective of the waiting ranks, or else of the culprits: `all_reduce #17`."""
    collective = _most_common_collective(diagnosis.waiting_ranks)
    # The culprits' last collective is worth naming only if one of them is still blocked.
    if collective is None and any(culprit.awaits_peers_or_device for culprit in diagnosis.culprits):
        return _most_common_collective(diagnosis.culprits)
    return collective


def list_waiters(diagnosis: Diagnosis) -> list[int]:
    """Return the ranks that wait for the culprits. If `collective_of` names a collective, these are in that one."""
    collective = collective_of(diagnosis)
    return [
        observed.rank
        for observed in _without_bystanders(diagnosis.waiting_ranks)
        if observed.joins_group or (observed.awaits_peers_or_device and collective in {None, observed.collective_label})
    ]


def _most_common_collective(ranks: Sequence[ObservedRank]) -> str | None:
    by_collective = Counter(
        observed.collective_label
        for observed in _without_bystanders(ranks)
        if observed.records_collectives and observed.row.collectives_entered and not observed.row.is_in_meeting
    )
    return by_collective.most_common(1)[0][0] if by_collective else None


def _without_bystanders(group: Sequence[ObservedRank]) -> Sequence[ObservedRank]:
    """Return the ranks that count toward "3 of 4 ranks in all_reduce #17".

    A rank whose device is stalled outside any collective, as behind a receive, is left out if others are inside one.
    """
    if not any(observed.is_in_collective for observed in group):
        return group
    return [observed for observed in group if observed.is_in_collective or not observed.device_stalled]


def _format_sides(diagnosis: Diagnosis) -> str:
    """Format the details of one rank from each side of a deadlock or mismatch, or else those of the culprits."""
    sides = [
        observed
        for observed in (*diagnosis.culprits, *diagnosis.waiting_ranks)
        if observed.rank in diagnosis.one_rank_per_side
    ]
    return format_details(sorted(sides, key=lambda observed: observed.rank) or diagnosis.culprits)


def format_details(group: Sequence[ObservedRank]) -> str:
    """Format ` (phase step, step 41, batch …)` for one rank, or for the first few of several."""
    positions = [_describe_position(observed) for observed in group[:_MAX_LISTED_RANKS]]
    if len(group) == 1:
        return f" ({positions[0]})"
    listed = "; ".join(f"{observed.rank}: {text}" for observed, text in zip(group, positions, strict=False))
    more = f"; and {len(group) - _MAX_LISTED_RANKS} more" if len(group) > _MAX_LISTED_RANKS else ""
    return f" ({listed}{more})"


def describe_rank(row: RankRow, own_phase: str = "", standings: Sequence[GroupPosition] = ()) -> str:
    """Describe one rank: `rank 2: alive, phase step, step 41, batch …, in all_reduce #17, …`."""
    # The node and the limit are placeholders, which the description does not use.
    observed = ObservedRank(row, "", row.progress_age_s, Limit("", 0.0, ""), own_phase, standings)
    if RowFlag.FAILED in row.flags:
        state = "failed"
    elif RowFlag.FINISHED in row.flags:
        state = "finished"
    elif RowFlag.ALIVE in row.flags:
        state = "alive"
    else:
        state = "absent"

    where = f"in {observed.collective_label}" if observed.is_in_collective else "in no collective"
    if row.collectives_entered and not observed.is_in_collective:
        where += f" (last {observed.collective_label})"
    return (
        f"rank {row.rank}: {state}, {_describe_position(observed)}, {where}, "
        f"last progress {row.progress_age_s:.1f} s before"
    )


def _describe_position(observed: ObservedRank) -> str:
    row = observed.row
    parts = [f"phase {observed.custom_phase_name or row.phase.label}"]
    if observed.pipeline_stages:
        parts.insert(0, f"pipeline stage {' or '.join(map(str, observed.pipeline_stages))}")
    # `row.state` is the process's state in /proc: T is stopped, D is uninterruptible sleep, and R is running.
    if observed.device_stalled and row.state != "T":
        return f"{', '.join(parts)}, device stalled, host at step {row.step}"

    if row.step:
        parts.append(f"step {row.step}")
    if row.batch is not None:
        parts.append(f"batch {row.batch}")
    if RowFlag.IN_LOADER in row.flags:
        parts.append("in its data loader")
    if RowFlag.GIL_HELD in row.flags:
        parts.append("alive, interpreter blocked (GIL)")

    if row.state == "D":
        parts.append("in uninterruptible sleep")
    elif row.state == "T":
        parts.append(f"stopped for {row.stopped_s:.1f} s")
    elif row.cpu_cores_used >= (IDLE_CPU if row.state == "R" else BUSY_CPU):  # a loaded host gives no rank a full core
        parts.append(f"busy with {row.cpu_cores_used:.1f} cores")
    return ", ".join(parts)


def list_by_collective(group: Sequence[ObservedRank]) -> str:
    """List the ranks by their collective: `rank 0 in all_reduce #17; rank 1 in broadcast #17`."""
    by_collective: dict[str, list[int]] = {}
    for observed in group:
        by_collective.setdefault(observed.collective_label, []).append(observed.rank)
    return "; ".join(f"{format_ranks(ranks)} in {collective}" for collective, ranks in by_collective.items())
