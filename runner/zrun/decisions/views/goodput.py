"""Computes a job's goodput and breaks its time down by cause.

Goodput is the share of the time since submission that went into steps that were not lost. The job records its time in
each stage. Hangs, saves and steps that a restart had to repeat are then subtracted from the time in RUNNING.

For example, an attempt starts for 20 s, and runs 100 steps in 100 s. It fails, and 10 s later the next one continues
from step 80, for 70 s. Of these 200 s, 80 + 70 were productive, so the goodput is 0.75.

Time without progress has two sources, of which the longer counts for each attempt. A hang's incident has the time until
its detection (`detected_s`) and the wait after that (`stood_s`). A *standstill* is a span without progress that
standstill.py has seen, even if no hang was suspected. `saves` has the seconds for which saves blocked each attempt.
"""

from collections.abc import Iterator, Sequence
from typing import Final

from zrun.core.states import FaultClass
from zrun.decisions.job.state import AttemptRecord, Incident, Job
from zrun.decisions.transitions import Stage
from zrun.decisions.views.incidents import is_unresolved
from zrun.decisions.views.save_time import NO_SAVES, SaveSeconds
from zrun.decisions.views.standstill import ADVANCING, EVERY_S, Span, Standstill

_CAUSE: Final = {
    Stage.WAITING: "queue",
    Stage.SETUP: "setup",
    Stage.STARTING: "start",
    Stage.RUNNING: "train",
    Stage.SUSPENDED: "suspended",
    Stage.SETTLING: "down",
    Stage.ENDING: "down",
    Stage.RETRYING: "down",
    Stage.RENEWING: "down",
    Stage.STOPPING: "stop",
    Stage.PERSISTING: "stop",
}
_OVER: Final = "over"
"""Time between the job's end and a later resume."""


def goodput(
    job: Job, now: float, completed: int, standstill: Standstill = ADVANCING, saves: SaveSeconds = NO_SAVES
) -> float | None:
    """Return the productive fraction of the time since submission, or None before the first step.

    An attempt's time counts from its first step, excluding saves, hangs and standstills, in proportion to the steps
    that were not lost. `completed` is the latest attempt's last completed step, according to its ranks.
    """
    end = job.ended_at if job.ended_at is not None else now
    total_s = end - job.submitted_at
    if total_s <= 0 or not any(map(_has_steps, job.attempts)):
        return None

    # Either figure may be too high. The first counts only the time in RUNNING, but includes steps that were lost. The
    # second omits those steps, but runs to each attempt's end, so it includes suspensions and the teardown.
    running_s = _in_stages(job, end)["train"] - _total_hung_s(job, end, standstill) - _total_saving_s(job, saves)
    productive_s = min(running_s, _total_productive_s(job, end, completed, standstill, saves))
    return round(min(1.0, max(0.0, productive_s / total_s)), 4)


def time_by_cause(
    job: Job, now: float, completed: int, standstill: Standstill = ADVANCING, saves: SaveSeconds = NO_SAVES
) -> dict[str, float]:
    """Split all seconds since submission by cause.

    The causes are queue, setup, start, train, again (repeated steps), save, hang (from the last progress until the hang
    was acted on), unseen (running without a step that zrun saw), suspended, down, stop and over.
    `goodput` is the share of train.
    """
    end = job.ended_at if job.ended_at is not None else now
    spent = _in_stages(job, end)
    hung_s = _total_hung_s(job, end, standstill)
    unseen_s = _unseen_s(job, end)
    saving_s = _total_saving_s(job, saves)
    productive_s = _total_productive_s(job, end, completed, standstill, saves)

    # So far, "train" is all the time in RUNNING. Each of these causes takes its part out of that.
    for cause, seconds in (
        ("hang", hung_s),
        ("unseen", unseen_s),
        ("save", saving_s),
        ("again", spent["train"] - hung_s - unseen_s - saving_s - productive_s),
    ):
        spent[cause] = min(spent["train"], max(0.0, seconds))
        spent["train"] -= spent[cause]
    return {cause: round(seconds, 3) for cause, seconds in spent.items() if seconds > 0.0}


def _in_stages(job: Job, end: float) -> dict[str, float]:
    """Return the seconds by cause as far as the stages show them, including the current stage up to `end`."""
    spent = dict.fromkeys([*_CAUSE.values(), "again", "save", "hang", "unseen", _OVER], 0.0)
    for stage, seconds in job.in_stage.items():
        spent[_CAUSE.get(stage, _OVER)] += seconds
    if not job.has_ended:
        spent[_CAUSE[job.stage]] += max(0.0, end - job.stage_since)
    return spent


def _hung_s(job: Job, incident: Incident, end: float) -> float:
    """Return the time lost to a hang; zero for a false alarm."""
    undetected_s = incident.detected_s or 0.0
    # A confirmed fault is no longer a `suspicion`. It counts here only if it is a hang.
    if not incident.suspicion:
        return undetected_s + incident.stood_s if incident.fault is FaultClass.HANG else 0.0
    # The hang is still suspected, so it lasts until now.
    if incident.closed_at is None:
        return undetected_s + end - incident.opened_at
    # The suspicion is closed: either the attempt was cut short while it stood (unresolved), or it was a false alarm.
    return undetected_s + incident.closed_at - incident.opened_at if is_unresolved(job, incident) else 0.0


def _hung_by_attempt(job: Job, end: float) -> dict[int, float]:
    hung: dict[int, float] = {}
    for incident in job.incidents:
        hung[incident.attempt] = hung.get(incident.attempt, 0.0) + _hung_s(job, incident, end)
    return hung


def _standstills(job: Job, standstill: Standstill) -> Iterator[tuple[AttemptRecord, Span]]:
    """Yield the standstills that cost training time. An attempt that finished was only quiet at its end."""
    for number, span in standstill.spans.items():
        attempt = job.find_attempt(number)
        if attempt is not None and _has_steps(attempt) and attempt.outcome != "finished":
            yield attempt, span


def _total_hung_s(job: Job, end: float, standstill: Standstill) -> float:
    """Return how long the job stood still while it was RUNNING. An attempt's hang and its standstill overlap."""
    hung = _hung_by_attempt(job, end)
    for attempt, span in _standstills(job, standstill):
        is_still_running = attempt is job.latest_attempt and job.stage is Stage.RUNNING
        # The job was last seen RUNNING at `span.until`, and has left that stage within one sampling interval (EVERY_S).
        until = end if is_still_running else min(end, span.until + EVERY_S)
        hung[attempt.number] = max(hung.get(attempt.number, 0.0), until - span.since)
    return sum(hung.values())


def _total_saving_s(job: Job, saves: SaveSeconds) -> float:
    return sum(saves.get(attempt.number, 0.0) for attempt in job.attempts)


def _has_steps(attempt: AttemptRecord) -> bool:
    return attempt.started_at is not None and bool(attempt.first_step or attempt.completed)


def _unseen_s(job: Job, end: float) -> float:
    """Return the running time of the attempts in which zrun has seen no step."""
    return sum(
        max(0.0, (end if attempt.ended_at is None else attempt.ended_at) - attempt.started_at)
        for attempt in job.attempts
        if attempt.started_at is not None and not _has_steps(attempt)
    )


def _total_productive_s(job: Job, end: float, completed: int, standstill: Standstill, saves: SaveSeconds) -> float:
    """Return the time that all attempts have spent on steps that were kept."""
    hung = _hung_by_attempt(job, end)
    for attempt, span in _standstills(job, standstill):
        # Unlike in `_total_hung_s`, a standstill counts until the attempt's end. It is subtracted from a duration that
        # also runs until then, and not from the time in RUNNING.
        until = end if attempt.ended_at is None else attempt.ended_at
        hung[attempt.number] = max(hung.get(attempt.number, 0.0), until - span.since)

    productive_s = []
    for index, attempt in enumerate(job.attempts):
        idle_s = hung.get(attempt.number, 0.0) + saves.get(attempt.number, 0.0)
        productive_s.append(_productive_s(job.attempts, index, end, completed, idle_s))
    return sum(productive_s)


def _productive_s(attempts: Sequence[AttemptRecord], index: int, end: float, completed: int, idle_s: float) -> float:
    """Return an attempt's training time, scaled by the share of its steps that the next resume has kept."""
    attempt = attempts[index]
    if attempt.started_at is None or not _has_steps(attempt):
        return 0.0

    is_latest = index == len(attempts) - 1
    last_step = max(attempt.completed, completed if is_latest else 0)
    seconds = max(0.0, (attempt.ended_at if attempt.ended_at is not None else end) - attempt.started_at - idle_s)
    steps_before = (attempt.first_step or 1) - 1
    steps = last_step - steps_before
    # Nothing is lost if no restart has followed yet, or if the attempt has completed no step.
    if is_latest or steps <= 0:
        return seconds

    # The first later attempt with a known starting point shows how many steps were kept. Without one, all were.
    starting_steps = (0 if later.started_over else later.resumed_step for later in attempts[index + 1 :])
    resumed_step = next((step for step in starting_steps if step is not None), last_step)
    return seconds * max(0.0, min(1.0, (resumed_step - steps_before) / steps))
