"""The hang detector's checks of time limits: the collective timeout, and the limit of each rank's phase.

Say that steps may take 30 s, and that rank 1 has been stuck in the script for 40 s, while rank 0 waits for it in an
all-reduce. Both have made no progress for 40 s, and so are past their limit. The Diagnosis lists rank 1 under
`culprits` and rank 0 under `waiting_ranks`, and `check_stalled` returns a suspicion of rank 1.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Final

from msgspec import structs

from zrun.core.ipc.heartbeat import Phase
from zrun.core.ipc.meetings import MeetingPosition
from zrun.core.ipc.rows import RowFlag
from zrun.core.strings.formatting import format_ranks, format_ranks_with
from zrun.decisions.hang.background import awaits_other_thread, find_background_signs
from zrun.decisions.hang.collective_rate import IDLE_CPU
from zrun.decisions.hang.collective_timeout import wait_limit
from zrun.decisions.hang.culprits import diagnose_stall
from zrun.decisions.hang.device_stall import diagnose_device_stall
from zrun.decisions.hang.diagnosis import Diagnosis, ObservedRank
from zrun.decisions.hang.meetings import consider_meetings
from zrun.decisions.hang.roll_call import collective_of, format_details, summarize_stall
from zrun.decisions.hang.signs import LIKELY, confidence_of, find_second_signs, narrow_suspects
from zrun.decisions.hang.stall import Stall
from zrun.decisions.hang.stall_facts import WEAK_EVIDENCE_FACTOR, describe_stall
from zrun.decisions.hang.stall_terms import NAMED_AFTER_S, Activity
from zrun.decisions.hang.suspicion import DELIBERATE_WAITS, MEETING, SLOW_S, CheckContext, Suspicion, build_suspicion
from zrun.decisions.hang.timeouts import Limit, format_seconds
from zrun.decisions.hang.tracers import blame_traced
from zrun.wire.report import Wait

_BUSY_S: Final = 3.0
"""A suspect counts as busy for this long after activity, since I/O pauses and reports come once per second."""
_SLOW_FACTOR: Final = 3.0
"""Report a rank that still makes progress as slow once others have waited this multiple of the timeout."""
_MISMATCH_LIMIT: Final = Limit("mismatch", 10.0, "mismatched collectives cannot complete")
"""The limit for ranks in mismatched collectives, unless their phase has a shorter one."""
_CYCLE_LIMIT: Final = Limit("cycle", 30.0, "devices that wait for each other cannot go on")
"""Until then, a cycle of devices may be due to asynchronous collectives beside a long kernel."""


def check_timeout(context: CheckContext, live_ranks: Sequence[ObservedRank], now: float) -> Suspicion | None:
    """Detect a wait in a collective that is longer than allowed, whether or not the other ranks make progress."""
    overdue = [
        observed
        for observed in live_ranks
        if observed.awaits_peers_or_device
        and not observed.tracer
        and observed.no_progress_s >= context.collective_wait_limit.seconds
    ]
    if not overdue:
        return None

    diagnosis = blame_traced(_diagnose(live_ranks, context.meeting_positions), live_ranks)
    # Only the time of the ranks that wait for the culprits counts. In a deadlock, the culprits wait for each other.
    waiting = {observed.rank for observed in diagnosis.waiting_ranks or diagnosis.culprits}
    overdue = [observed for observed in overdue if observed.rank in waiting]

    # The others may wait for a rank in a phase with a long limit, such as an evaluation. That extends the timeout.
    longest_phase = max((observed.limit for observed in live_ranks), key=lambda limit: limit.seconds)
    limit = wait_limit(context.watchdog, context.collective_wait_limit, longest_phase)
    waited = max((observed.no_progress_s for observed in overdue), default=0.0)
    if waited < limit.seconds:
        return None

    reason = (
        f"{format_ranks(observed.rank for observed in overdue)} waited in a collective for {waited:.1f} s; "
        f"the limit is {format_seconds(limit.seconds)} ({limit.source})"
    )
    text = summarize_stall(diagnosis, len(live_ranks))
    confidence = confidence_of(diagnosis, live_ranks, [reason], provable=False)
    because = [reason, *diagnosis.because]
    phase_limit = max((observed.limit for observed in diagnosis.culprits), key=lambda limit: limit.seconds)
    stall = describe_stall(context, diagnosis, live_ranks, phase_limit, now=now, on_purpose=False)
    # Culprits that make progress have no stall of their own, so the times are those of the wait.
    began_at = now - waited
    stall = structs.replace(
        stall,
        began_at=began_at,
        idle_since=began_at,
        patience_from=began_at,
        is_early=False,
        # A single rank waits only for its own device, which torch never times out.
        awaited_since=began_at if len(live_ranks) > 1 or stall.limit_is_set else None,
        timeout_s=limit.seconds,
    )
    suspicion = build_suspicion(
        context, diagnosis, text, because, confidence, timed_out=True, blind_s=waited, stall=stall
    )
    # The culprits may have been making progress all along, so only that of a waiting rank withdraws this suspicion.
    return replace(suspicion, no_progress_s={observed.rank: observed.no_progress_s for observed in overdue})


def check_stalled(context: CheckContext, live_ranks: Sequence[ObservedRank], now: float) -> Suspicion | None:
    """Detect ranks that have made no progress within the timeout of their phase, or for NAMED_AFTER_S.

    Provably mismatched collectives are reported after `_MISMATCH_LIMIT`, even if no rank is over its limit.
    """
    # A rank that a signal has stopped (state T) is left to proofs.py.
    if any(observed.row.state == "T" for observed in live_ranks):
        return None
    is_any_stalled = any(observed.is_stalled for observed in live_ranks)
    may_mismatch = any(
        observed.awaits_peers_or_device and observed.no_progress_s >= _MISMATCH_LIMIT.seconds for observed in live_ranks
    )
    if not (is_any_stalled or may_mismatch):
        return None

    diagnosis = _diagnose(live_ranks, context.meeting_positions)
    culprits = diagnosis.culprits
    stalled_s = min(observed.no_progress_s for observed in culprits)
    limits = [observed.limit for observed in culprits]
    if stalled_s >= _CYCLE_LIMIT.seconds and _is_cycle_of_devices(diagnosis, live_ranks):
        diagnosis = replace(diagnosis, certain=True)
        limits.append(_CYCLE_LIMIT)
    elif _is_provable(diagnosis) and diagnosis.kind == "mismatched":
        limits.append(_MISMATCH_LIMIT)
    elif not is_any_stalled:
        return None  # the wait was no proved mismatch after all, and its phase still allows it

    # A certain deadlock gets the shortest timeout, since no rank can do its phase's work while blocked.
    choose = min if diagnosis.certain else max
    limit = choose(limits, key=lambda limit: limit.seconds)
    named_after_s = max(observed.named_after_s for observed in culprits)
    if stalled_s < min(limit.seconds, named_after_s):  # a culprit still makes progress
        return _check_slow(context, diagnosis, limit, len(live_ranks))
    return _weigh_signs(context, diagnosis, live_ranks, limit, now=now, provable=_is_provable(diagnosis))


def _is_cycle_of_devices(diagnosis: Diagnosis, live_ranks: Sequence[ObservedRank]) -> bool:
    """Whether the culprits wait for each other in a cycle, each on its device or in a blocking call."""
    if diagnosis.kind != "deadlock" or awaits_other_thread(diagnosis, live_ranks):
        return False
    culprits = diagnosis.culprits
    are_blocked = all(observed.device_stalled or observed.is_certainly_blocked for observed in culprits)
    return are_blocked and any(observed.device_stalled for observed in culprits)


def _is_provable(diagnosis: Diagnosis) -> bool:
    """Whether the culprits are idle, and it is `certain` that they cannot unblock themselves, as in a deadlock."""
    # The CPU time of a rank whose GPU has stalled may be mere spinning, and does not count.
    are_idle = all(observed.device_stalled or observed.row.cpu_cores_used < IDLE_CPU for observed in diagnosis.culprits)
    return diagnosis.certain and are_idle


def _weigh_signs(
    context: CheckContext,
    diagnosis: Diagnosis,
    live_ranks: Sequence[ObservedRank],
    limit: Limit,
    *,
    now: float,
    provable: bool,
) -> Suspicion | None:
    """Decide whether culprits that have stalled are suspects. They may just be in a long step."""
    culprits = diagnosis.culprits
    no_progress_s = min(observed.no_progress_s for observed in culprits)
    is_adaptive = context.watchdog.patience_s is None

    # A patience that the user has set is not extended for deliberate waits.
    waiting_signs = _signs_of_waiting(context, diagnosis, live_ranks) if is_adaptive and not provable else []
    if waiting_signs:
        for observed in culprits:
            context.histories[observed.rank].waited_at = now
    stall = describe_stall(context, diagnosis, live_ranks, limit, now=now, on_purpose=bool(waiting_signs))
    if stall.activity.is_work:
        for observed in culprits:
            context.histories[observed.rank].busy_at = now

    # The duration alone is weak evidence, so look for other signs of a hang: peers wait for the culprits, or those use
    # no CPU, are in uninterruptible sleep or are blocked on the GIL.
    hang_signs = find_second_signs(diagnosis, limit)
    computing = not hang_signs and not any(observed.awaits_peers_or_device for observed in culprits)
    if not hang_signs:
        # Set-up, such as tokenizing a dataset, may compute for any length of time.
        have_begun_training = all(observed.row.step for observed in culprits)
        if not have_begun_training or no_progress_s < WEAK_EVIDENCE_FACTOR * limit.seconds:
            if no_progress_s < NAMED_AFTER_S:
                return None
            stall = structs.replace(stall, is_early=stall.is_early or stall.activity.is_work)
        hang_signs = [f"step {culprits[0].row.step} unchanged"]

    because = [
        (
            f"no progress for {no_progress_s:.1f} s; "
            f"the limit of this phase is {format_seconds(limit.seconds)} ({limit.source})"
        )
    ]
    if not all(observed.records_collectives for observed in live_ranks):
        because.append("collectives are not recorded for this script: only step progress is known")
    because += hang_signs
    confidence = confidence_of(diagnosis, live_ranks, hang_signs, provable=provable)

    # Signs of work or of a deliberate wait speak against a hang. They prevent no suspicion, but mark it as `busy`.
    suspects = format_ranks(observed.rank for observed in culprits)
    if is_adaptive:
        work_signs = [f"{suspects}: {_describe_work(stall)}"] if stall.activity.is_work else []
    else:
        work_signs = _signs_that_stop_patience(context, diagnosis, now)
        if computing:
            work_signs.append(f"the CPU is busy, and no rank is waiting for {suspects}")

    text = summarize_stall(diagnosis, len(live_ranks))
    on_purpose = stall.activity is Activity.WAITING
    if not provable:  # these signs explain a longer wait, and a proved hang gets none
        because += work_signs + waiting_signs
    return build_suspicion(
        context,
        diagnosis,
        text,
        because,
        confidence,
        busy=bool(work_signs) or on_purpose,
        on_purpose=on_purpose,
        stall=stall,
    )


def _describe_work(stall: Stall) -> str:
    if stall.activity is Activity.BLOCKED:
        return f"blocked in {stall.blocked_in}"
    return "at work (CPU, GPU, files, network or output)"


def _signs_of_waiting(context: CheckContext, diagnosis: Diagnosis, live_ranks: Sequence[ObservedRank]) -> list[str]:
    """Describe the signs that the suspects wait on purpose.

    A rank that polls while another waits in a collective cannot be told from one that sleeps by mistake.
    """
    unblocked_ranks = [observed.rank for observed in diagnosis.culprits if not observed.awaits_peers_or_device]
    signs = []
    for how, text in DELIBERATE_WAITS.items():
        if ranks := [rank for rank in unblocked_ranks if context.deliberate_waits.get(rank) is how]:
            signs.append(f"{format_ranks(ranks)} {text}")

    if all(
        context.deliberate_waits.get(observed.rank) is Wait.POLLS and not observed.awaits_peers_or_device
        for observed in live_ranks
    ):
        signs.append("all ranks are polling, and none waits in a collective")
    return signs + find_background_signs(diagnosis, live_ranks)


def _signs_that_stop_patience(context: CheckContext, diagnosis: Diagnosis, now: float) -> list[str]:
    """Describe the work during which a patience that the user has set does not run. An endless loop shows none."""
    signs = []
    # Whatever a rank's host is doing, it cannot explain a stalled GPU.
    suspects = [observed for observed in diagnosis.culprits if not observed.device_stalled]
    reading = [
        observed.rank for observed in suspects if now - context.histories[observed.rank].files_moved_at < _BUSY_S
    ]
    if reading:
        signs.append(f"{format_ranks_with(reading, 'is', 'are')} reading or writing files")

    if working := [observed.rank for observed in suspects if RowFlag.AT_WORK in observed.row.flags]:
        who = format_ranks_with(working, "is", "are")
        signs.append(f"{who} saving, compiling or evaluating, according to the stack")
    return signs


def _check_slow(context: CheckContext, diagnosis: Diagnosis, limit: Limit, rank_count: int) -> Suspicion | None:
    """Report ranks that make progress but keep others waiting. Only the collective timeout ends such a wait."""
    culprits = diagnosis.culprits
    waited = min((observed.no_progress_s for observed in diagnosis.waiting_ranks), default=0.0)
    in_steps = all(observed.row.phase is Phase.STEP for observed in [*culprits, *diagnosis.waiting_ranks])
    # A wait for an evaluation or a profile that has just ended says nothing about the step.
    waited_for_step = min(waited, *(observed.row.phase_age_s for observed in culprits))
    is_long = waited_for_step >= max(SLOW_S, _SLOW_FACTOR * limit.seconds)
    culprits_are_late = diagnosis.kind in {"not-arrived", "behind"}
    if not (culprits_are_late and in_steps and is_long):
        return None

    late = format_ranks_with(
        (observed.rank for observed in culprits), "is making progress but has", "are making progress but have"
    )
    waiters = format_ranks(observed.rank for observed in diagnosis.waiting_ranks)
    text = (
        f"{waiters} of {rank_count} ranks have waited {waited:.1f} s in "
        f"{collective_of(diagnosis) or MEETING}; {late} not arrived{format_details(culprits)}"
    )
    quiet_s = min(observed.no_progress_s for observed in culprits)
    because = [
        f"{format_ranks(observed.rank for observed in culprits)} showed progress {quiet_s:.1f} s ago",
        "a slow rank is not treated as hung; only the collective timeout applies",
    ]
    return build_suspicion(
        context, Diagnosis("slow", culprits, diagnosis.waiting_ranks), text, because, LIKELY, busy=True
    )


def _diagnose(live_ranks: Sequence[ObservedRank], meetings: Mapping[int, MeetingPosition]) -> Diagnosis:
    """Find the culprits from the GPUs' positions, or else from the hosts', and correct that for ranks in meetings.

    A *meeting* is an exchange of zrun's own among all ranks, in which they wait as they do in a collective.
    If all ranks are stuck alike, `narrow_suspects` picks those that stand out by their process's state or stack.
    """
    diagnosis = diagnose_device_stall(live_ranks) or diagnose_stall(live_ranks)
    diagnosis = narrow_suspects(consider_meetings(diagnosis, live_ranks, meetings))
    if diagnosis.certain and awaits_other_thread(diagnosis, live_ranks):
        return replace(diagnosis, certain=False)
    return diagnosis
