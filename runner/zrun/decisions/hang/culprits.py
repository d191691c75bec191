"""Splits the ranks of a stalled job into the culprits and the ranks that only wait for them.

A rank's `row` is its latest heartbeat. Say that rank 0 is in all_reduce #17. The diagnosis then depends on rank 1:

    rank 1                  kind                     culprits
    has left #16            not-arrived              rank 1
    is still in #16         behind                   rank 1
    is in all_reduce #17    stalled-in-collective    both
    is in broadcast #17     mismatched               both
    has left #17            inconclusive             both

The functions are stateless. stall_checks.py decides whether a stall has lasted long enough to report.
"""

from collections.abc import Sequence
from dataclasses import replace

from zrun.core.ipc.group_position import POINT_TO_POINT
from zrun.core.ipc.rows import RowFlag
from zrun.core.strings.formatting import format_ranks
from zrun.decisions.hang.diagnosis import Diagnosis, ObservedRank
from zrun.decisions.hang.roll_call import list_by_collective
from zrun.decisions.hang.wait_graph import find_wait_cause


def diagnose_stall(live_ranks: Sequence[ObservedRank]) -> Diagnosis:
    """Split the live ranks into culprits and those that wait for them, by the best evidence that there is."""
    # The wait graph follows who waits for whom across process groups. It needs every rank to record its collectives,
    # and to have reported its position in each group.
    recorded = all(observed.records_collectives for observed in live_ranks)
    cause = None
    if recorded and all(observed.group_positions for observed in live_ranks):
        cause = find_wait_cause({observed.rank: observed.group_positions for observed in live_ranks})

    # A rank in a send or receive may itself be waiting. So such a stall has rules of its own if the graph has no
    # answer, or blames one of those ranks.
    point_to_point_ranks = {observed.rank for observed in live_ranks if observed.in_point_to_point}
    if recorded and point_to_point_ranks and (cause is None or point_to_point_ranks.intersection(cause.culprits)):
        return _diagnose_point_to_point(live_ranks)
    if cause is not None:
        culprits = [observed for observed in live_ranks if observed.rank in cause.culprits]
        diagnosis = Diagnosis.with_others_waiting(live_ranks, cause.kind, culprits, cause.because)
        return replace(diagnosis, certain=cause.certain, one_rank_per_side=cause.one_rank_per_side)

    # Ranks that take steps without any collective wait for nobody, so blame those that have stalled.
    are_independent = recorded and all(
        observed.row.step and not observed.row.collectives_entered for observed in live_ranks
    )
    if are_independent:
        culprits = [observed for observed in live_ranks if observed.is_stalled] or list(live_ranks)
        return Diagnosis(_classify_uniform_stall(live_ranks, inside=False), culprits, [])

    return _diagnose_by_counts(live_ranks, recorded=recorded)


def _diagnose_by_counts(live_ranks: Sequence[ObservedRank], *, recorded: bool) -> Diagnosis:
    """Treat all ranks as one group, and blame those that have entered fewer collectives, or else fewer steps."""
    inside = [observed for observed in live_ranks if observed.is_in_collective]
    outside = [observed for observed in live_ranks if not observed.is_in_collective]
    if inside and outside:
        furthest = max(observed.row.collectives_entered for observed in inside)
        absent = [observed for observed in outside if observed.row.collectives_entered < furthest]
        if not absent:
            # The ranks outside have entered that collective too, and have left it. So nobody is missing from it.
            reason = f"{format_ranks(observed.rank for observed in outside)} advanced beyond the others"
            return Diagnosis("inconclusive", list(live_ranks), [], [reason])
        return Diagnosis.with_others_waiting(live_ranks, "not-arrived", absent)

    if recorded and len({observed.row.collectives_entered for observed in live_ranks}) > 1:
        least = min(observed.row.collectives_entered for observed in live_ranks)
        # Here either all ranks are inside a collective, or none is.
        kind = "behind" if inside else "not-arrived"
        culprits = [observed for observed in live_ranks if observed.row.collectives_entered == least]
        return Diagnosis.with_others_waiting(live_ranks, kind, culprits)

    # The counts of collectives are equal or unknown, so compare the steps.
    if len({observed.row.step for observed in live_ranks}) > 1:
        least = min(observed.row.step for observed in live_ranks)
        culprits = [observed for observed in live_ranks if observed.row.step == least]
        return Diagnosis.with_others_waiting(live_ranks, "behind", culprits)
    return Diagnosis(_classify_uniform_stall(live_ranks, bool(inside)), list(live_ranks), [])


def _diagnose_point_to_point(live_ranks: Sequence[ObservedRank]) -> Diagnosis:
    """Find the ranks that wait for nobody. Counts of sends and receives cannot be compared between ranks."""
    outside = [observed for observed in live_ranks if not observed.is_in_collective]
    transferring = [observed for observed in live_ranks if observed.in_point_to_point]
    # A pipeline stage computes while its last send is pending, so only a receive shows that it waits.
    sending = [observed for observed in transferring if observed.pipeline_stages and observed.row.coll_op == "send"]
    # Blame the ranks that are least likely to be waiting.
    culprits = outside or sending or transferring
    named = {observed.rank for observed in culprits}
    waiting = [observed for observed in live_ranks if observed.rank not in named]

    # The culprits are clear if others wait for them, and they are outside any collective or there is only one.
    if waiting and (outside or len(culprits) == 1):
        return Diagnosis("not-arrived", culprits, waiting)
    if waiting or any(observed.pipeline_stages for observed in live_ranks):
        return Diagnosis("inconclusive", culprits, waiting, [list_by_collective(live_ranks)])
    return Diagnosis("stalled-in-collective", culprits, [])


def _classify_uniform_stall(live_ranks: Sequence[ObservedRank], inside: bool) -> str:
    """Return the kind of a stall in which no rank lags. With `inside`, all ranks are in a collective."""
    if inside:
        ops = {observed.row.coll_op for observed in live_ranks}
        # Different operations are a mismatch, unless one is a send or receive, whose two sides always differ.
        return "mismatched" if len(ops) > 1 and not ops & POINT_TO_POINT else "stalled-in-collective"
    # A device that was never given a collective waits for no other.
    if all(observed.device_stalled and not observed.row.collectives_entered for observed in live_ranks):
        return "device-stuck"
    return "all-in-loader" if all(RowFlag.IN_LOADER in observed.row.flags for observed in live_ranks) else "all-stuck"
