"""Decides how long a preemption holds SIGTERM back for the script's next save, and which grace period that needs.

zrun cannot make an unedited loop save. But the loop can train on through the grace period, and be ended right after its
own next save, which loses no work. The end of the grace period is reserved for the script's exit.

SIGTERM comes about two steps after that save. A script that finishes during the wait has succeeded. The job ends as
preempted if the script fails, or if a signal may have caused its end: a rank got SIGTERM from elsewhere, or the script
handles SIGUSR1, SIGUSR2 or SIGHUP.
"""

import math
from typing import Final

from zrun.core.resume_point import Obstacle, ResumeKind
from zrun.core.strings.formatting import format_duration
from zrun.decisions.job.context import EventContext
from zrun.decisions.job.recovery.resume_point import find_resume_point
from zrun.decisions.job.state import AttemptRecord, Job
from zrun.decisions.transitions import TRAINING

_LATENESS: Final = 1.25
_REPORT_S: Final = 2.0
"""The next save is awaited for `_LATENESS` times its expected interval, plus `_REPORT_S` for its report to arrive."""
_MAX_MARGIN_S: Final = 60.0
"""The wait begins only if there is time for that lateness, or for this much of it."""
_MAX_EXIT_S: Final = 300.0
"""Half of the time that is left is reserved for the script's exit, but no more than this."""
_NOTABLE_LOSS_S: Final = 120.0
_DRIFT: Final = 1.05
"""The advised grace period also suits an interval that is longer by this factor, as on other nodes."""
_SIGNAL_MARGIN_S: Final = 60
"""zrun's batch script asks for Slurm's warning this long before the grace period (render/slurm_allocation.py)."""
_MAX_SIGNAL_S: Final = 65535
"""The earliest warning that Slurm gives: https://slurm.schedmd.com/sbatch.html#OPT_signal"""


def next_save_wait_s(context: EventContext, within_s: float) -> float:
    """Return how long to hold SIGTERM back, counted from the start of the stop, or 0 if no save is due in time.

    A script that saves every 40 s, and did so 30 s ago, is given 1.25 * 40 + 2 - 30 = 22 s. That needs a preemption
    with at least 44 s left (`within_s`). One that saves every hour, and did so 57 minutes ago, gets 5 of 10 minutes.
    """
    job = context.job
    began_at = _interval_began_at(job)
    if job.script_save is None or began_at is None:
        return 0.0
    # Only a script that still trains will save. It also does so during a stop whose signal is being held back.
    is_signal_held = job.pending_stop is not None and job.pending_stop.hold_s > 0
    if job.stage not in TRAINING and not is_signal_held:
        return 0.0

    interval_s = job.script_save.save.next_s
    wait_s = began_at + _LATENESS * interval_s + _REPORT_S - context.now

    available_s = within_s - min(within_s / 2, _MAX_EXIT_S)
    if wait_s <= 0 or began_at + _with_margin(interval_s) - context.now > available_s:
        return 0.0
    held_s = 0.0 if job.stage in TRAINING else context.now - job.stage_since
    return held_s + min(wait_s, available_s)


def _interval_began_at(job: Job) -> float | None:
    """Return since when the script has trained without a save, or None if its next save cannot be predicted."""
    last = job.script_save
    attempt = job.latest_attempt
    if last is None or attempt is None or not last.save.next_s:
        return None
    if last.attempt == attempt.number:
        return job.script_saved_at
    # An attempt that has resumed from that save has a whole interval to go.
    return attempt.started_at if attempt.resumed_step == last.save.step else None


def _with_margin(interval_s: float) -> float:
    return min(_LATENESS * interval_s, interval_s + _MAX_MARGIN_S) + _REPORT_S


def advise_grace(job: Job, attempt: AttemptRecord) -> str:
    """Name the grace period that always includes a save, if the end of a Slurm allocation has discarded much work."""
    began_at = _interval_began_at(job)
    # Only Slurm says when it will kill the job.
    if job.script_save is None or began_at is None or attempt.killed_at is None or attempt.ended_at is None:
        return ""
    if attempt.outcome != "preempted" or not _may_resume_from_script_save(job):
        return ""

    interval_s = job.script_save.save.next_s
    lost_s = attempt.ended_at - began_at
    # No grace period helps a script whose save is long overdue.
    if not _NOTABLE_LOSS_S < lost_s <= _LATENESS * interval_s:
        return ""

    loss = f"that discards {format_duration(lost_s)} of training"
    wait_s = _with_margin(_DRIFT * interval_s)
    minutes = math.ceil((wait_s + min(wait_s, _MAX_EXIT_S)) / 60)
    signal_s = 60 * minutes + _SIGNAL_MARGIN_S
    if signal_s > _MAX_SIGNAL_S:
        return f"{loss}, so have the script save more often"
    # With a shorter time limit, the warning could come before the first save, and zrun refuses to submit the job.
    return (
        f"{loss}; to be requeued right after a save at a time limit of over {2 * signal_s // 60} minutes, "
        f"set preempt.grace={minutes}m (in your own batch script, also the time of --signal to @{signal_s})"
    )


def _may_resume_from_script_save(job: Job) -> bool:
    point = find_resume_point(job)
    uncertain = {Obstacle.NO_KNOWN_WAY, Obstacle.OLDER}
    return point is not None and (point.source is ResumeKind.SCRIPT or point.obstacle in uncertain)
