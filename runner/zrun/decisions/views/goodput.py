"""Computes a job's goodput and breaks its time down by cause.

Goodput is the share of the time since submission that went into steps that were not lost. The job records its time in
each stage. Hangs, saves and steps that a restart had to repeat are then subtracted from the time in RUNNING.

For example, an attempt starts for 20 s, and runs 100 steps in 100 s. It fails, and 10 s later the next one continues
from step 80, for 70 s. Of these 200 s, 80 + 70 were productive, so the goodput is 0.75.
"""

from itertools import islice
from typing import Final

from zrun.decisions.job.state import Job
from zrun.decisions.transitions import Stage
from zrun.decisions.views.attempt_time import NO_PAUSES, Pauses, has_steps, hung_by_attempt, repeated_s, training_s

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


def goodput(job: Job, now: float, pauses: Pauses = NO_PAUSES) -> float | None:
    """Return the productive fraction of the time since submission, or None before the first step."""
    end = job.ended_at if job.ended_at is not None else now
    total_s = end - job.submitted_at
    if total_s <= 0 or not any(map(has_steps, job.attempts)):
        return None
    return round(min(1.0, _split_time(job, end, pauses)["train"] / total_s), 4)


def time_by_cause(job: Job, now: float, pauses: Pauses = NO_PAUSES) -> dict[str, float]:
    """Split all seconds since submission by cause.

    The causes are queue, setup, start, train, again (repeated steps), save, hang (from the last progress until the hang
    was acted on), unseen (running without a step that zrun saw), suspended, down, stop and over.
    `goodput` is the share of train.
    """
    spent = _split_time(job, job.ended_at if job.ended_at is not None else now, pauses)
    return {cause: round(seconds, 3) for cause, seconds in spent.items() if seconds > 0.0}


def _split_time(job: Job, end: float, pauses: Pauses) -> dict[str, float]:
    spent = _in_stages(job, end)
    hung = hung_by_attempt(job, end, pauses.standstill)
    lost_s = [
        _lost_s(job, index, training_s(attempt, hung, pauses.saves))
        for index, attempt in enumerate(job.attempts[:-1])
        if has_steps(attempt)
    ]

    # So far, "train" is all the time in RUNNING. Each of these causes takes its part out of that.
    for cause, seconds in (
        ("hang", sum(hung.values())),
        ("unseen", _unseen_s(job, end)),
        ("save", sum(pauses.saves.get(attempt.number, 0.0) for attempt in job.attempts)),
        ("again", sum(lost_s)),
    ):
        spent[cause] = min(spent["train"], max(0.0, seconds))
        spent["train"] -= spent[cause]
    return spent


def _in_stages(job: Job, end: float) -> dict[str, float]:
    """Return the seconds by cause as far as the stages show them, including the current stage up to `end`."""
    spent = dict.fromkeys([*_CAUSE.values(), "again", "save", "hang", "unseen", _OVER], 0.0)
    for stage, seconds in job.in_stage.items():
        spent[_CAUSE.get(stage, _OVER)] += seconds
    if not job.has_ended:
        spent[_CAUSE[job.stage]] += max(0.0, end - job.stage_since)
    return spent


def _unseen_s(job: Job, end: float) -> float:
    """Return the running time of the attempts in which zrun has seen no step."""
    seconds = sum(attempt.running_s for attempt in job.attempts if not has_steps(attempt))
    if job.stage is Stage.RUNNING and job.latest_attempt is not None and not has_steps(job.latest_attempt):
        seconds += end - job.stage_since
    return seconds


def _lost_s(job: Job, index: int, trained_s: float) -> float:
    """Return the time of an ended attempt's steps that were not kept. If its incident gives that, it is the same."""
    attempt = job.attempts[index]
    if attempt.incident and (seconds := repeated_s(job.incidents[attempt.incident - 1], attempt, trained_s)):
        return seconds

    # Steps are also lost without such an incident, as by a stop without a save, or by a resume from an older step.
    steps = attempt.completed - ((attempt.first_step or 1) - 1)
    if steps <= 0:
        return 0.0
    # The first later attempt with a known starting point shows how many steps were kept. Without one, all were.
    later_attempts = islice(job.attempts, index + 1, None)
    starting_steps = (0 if later.started_over else later.resumed_step for later in later_attempts)
    resumed_step = next((step for step in starting_steps if step is not None), attempt.completed)
    return trained_s * max(0.0, min(1.0, (attempt.completed - resumed_step) / steps))
