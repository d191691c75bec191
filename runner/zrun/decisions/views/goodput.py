"""Computes a job's goodput and breaks its time down by cause.

Goodput is the share of the wall time since submission that went into steps that were not lost. The job records its
time in each stage. Hangs, saves and lost steps are then subtracted from the time in RUNNING. A step is lost if a
restart had to repeat it, or if the job has ended early without saving it.

For example, an attempt starts for 20 s, and runs 100 steps in 100 s. It fails, and 10 s later the next one continues
from step 80, for 70 s. Of these 200 s, 80 + 70 were productive, so the goodput is 0.75.
"""

import math
from typing import Final

from zrun.core.resume_point import Obstacle
from zrun.decisions.job.recovery.resume_point import find_resume_point
from zrun.decisions.job.recovery.saved_work import has_lost_work
from zrun.decisions.job.state import AttemptRecord, Job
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
    total_s = end - job.submitted_at + job.missed_s + (0.0 if job.has_ended else job.stage_missed_s)
    if total_s <= 0 or not any(map(has_steps, job.attempts)):
        return None
    return round(min(1.0, _split_time(job, end, pauses)["train"] / total_s), 4)


def time_by_cause(job: Job, now: float, pauses: Pauses = NO_PAUSES) -> dict[str, float]:
    """Split all seconds since submission by cause.

    The causes are queue, setup, start, train, again (lost steps), save, hang (from the last progress until the hang
    was acted on), unseen (running without a step that zrun saw), suspended, down, stop and over.
    `goodput` is the share of train.
    """
    spent = _split_time(job, job.ended_at if job.ended_at is not None else now, pauses)
    return {cause: round(seconds, 3) for cause, seconds in spent.items() if seconds > 0.0}


def _split_time(job: Job, end: float, pauses: Pauses) -> dict[str, float]:
    spent = _in_stages(job, end)
    hung = hung_by_attempt(job, end, pauses.standstill)
    # So far, "train" is all the time in RUNNING. Each attempt gives up parts of its own time, and never more than that.
    kept_step = _saved_step(job)
    for attempt in reversed(job.attempts):
        left_s = job.running_s(attempt, end)
        for cause, seconds in (
            ("hang", hung.get(attempt.number, 0.0)),
            ("unseen", 0.0 if has_steps(attempt) else left_s),
            ("save", pauses.saves.get(attempt.number, 0.0)),
            ("again", _lost_s(job, attempt, kept_step, training_s(attempt, hung, pauses.saves))),
        ):
            part_s = max(0.0, min(seconds, left_s, spent["train"]))
            spent[cause] += part_s
            spent["train"] -= part_s
            left_s -= part_s
        kept_step = min(kept_step, _starting_step(job, attempt))
    return spent


def _in_stages(job: Job, end: float) -> dict[str, float]:
    """Return the seconds by cause as far as the stages show them, including the current stage up to `end`."""
    spent = dict.fromkeys([*_CAUSE.values(), "again", "save", "hang", "unseen", _OVER], 0.0)
    for stage, seconds in job.in_stage.items():
        spent[_CAUSE.get(stage, _OVER)] += seconds
    if not job.has_ended:
        spent[_CAUSE[job.stage]] += max(0.0, job.current_stage_s(end))
    return spent


def _saved_step(job: Job) -> float:
    """Return the last step that a job which has ended early has kept. Return inf for any other, or if it is unknown."""
    has_ended_early = job.has_ended and job.stage is not Stage.SUCCEEDED
    point = find_resume_point(job) if has_ended_early and job.counts_unsaved_steps else None
    # With any other obstacle, the script may have a save that zrun does not know, or cannot judge.
    return point.step if point is not None and point.obstacle in {None, Obstacle.NOT_SAVED_YET} else math.inf


def _starting_step(job: Job, attempt: AttemptRecord) -> float:
    """Return the step from which the attempt has continued, or inf if that is unknown."""
    if attempt.started_over or (has_steps(attempt) and has_lost_work(job, attempt)):
        return 0
    return math.inf if attempt.resumed_step is None else attempt.resumed_step


def _lost_s(job: Job, attempt: AttemptRecord, kept_step: float, trained_s: float) -> float:
    """Return the time of an attempt's steps after `kept_step`, the lowest from which the job goes on later."""
    if attempt is job.latest_attempt and kept_step == math.inf:
        return 0.0
    before_first_step = (attempt.first_step or 1) - 1
    if kept_step <= before_first_step:
        return trained_s

    # Steps are also lost without an incident, as by a stop without a save, or by a resume from an older step.
    completed = attempt.highest_completed_step if job.counts_unsaved_steps else attempt.completed
    steps = completed - before_first_step
    lost_s = trained_s * max(0.0, completed - kept_step) / steps if steps > 0 else 0.0
    if not attempt.incident:
        return lost_s
    # The incident's figure is a little higher, unless a still later attempt has gone further back.
    return max(lost_s, repeated_s(job.incidents[attempt.incident - 1], attempt, trained_s) or 0.0)
