"""Notices that a job stands still, so that no view shows its old speed, healthy ranks or a rising goodput.

This decides nothing, and does not depend on the hang detector, which may be off or allow a phase half an hour.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from zrun.decisions.job.state import LARGE_NODES, Job
from zrun.decisions.transitions import Stage

EVERY_S: Final = 1.0
"""The interval at which the ranks' motion is sampled."""
LARGE_EVERY_S: Final = 4.0
"""The interval for a large attempt while it advances."""
SHORTEST_S: Final = 5.0
"""A shorter silence is no standstill, however fast the steps were. Reports come once a second."""
USUAL_STEPS: Final = 3.0
"""A silence must also last as long as this many usual steps."""
BEFORE_STEPS_S: Final = 60.0
"""The limit until a step has been timed. Loading a model shows no progress, so the ranks must also be idle."""


@dataclass(frozen=True, slots=True)
class Motion:
    """What the running ranks of an attempt report together."""

    step: int
    """The highest step of any rank. Under torch's Join, the job trains on while some ranks take no steps."""
    step_s: float
    """The slowest rank's last step; 0 if there is none."""
    since_progress_s: float
    """The time since any rank began a step or a phase, read a batch or completed a collective."""
    idle: bool
    """No rank computes, uses files or prints."""


@dataclass(frozen=True, slots=True)
class LastProgress:
    """An attempt's step at its last progress, and its time in RUNNING by then, which survives a change of clock."""

    step: int
    running_s: float


ProgressByAttempt = Mapping[int, LastProgress]


@dataclass(frozen=True, slots=True)
class Standstill:
    """The result of the latest `look`, on the clock of the job's state machine. By default, the job advances."""

    limit_s: float = math.inf
    """A rank is stalled after this long without progress."""
    no_step_since: float | None = None
    """Set once the next step is overdue, which it also is during a long evaluation."""
    no_progress_since: float | None = None
    """Set once all ranks are stalled."""
    stalled: ProgressByAttempt = field(default_factory=dict)
    """The attempts that have not recovered from a standstill. Goodput omits their time since the last progress."""


ADVANCING: Final = Standstill()


def seconds_since(at: float | None, now: float) -> float | None:
    return None if at is None else round(max(0.0, now - at), 1)


class StandstillWatch:
    """The coordinator passes `look` the ranks' motion whenever that is due, and all views of the job read `latest`.

    A standstill is dated back to the last progress, and is forgotten at the next one: a pause counts as a slow step.
    One that lasts until its attempt ends stays in `stalled`, or the goodput would jump up at that end. Nothing is
    journaled: the coordinator stores `stalled` and `running`, and its successor passes them to `restore`.
    """

    def __init__(self) -> None:
        self.latest = ADVANCING
        """Replaced as a whole, because Prometheus reads it from another thread."""
        self.running: ProgressByAttempt = {}
        """The last progress of the attempt that is RUNNING, if any, even if it advances."""
        self._is_assumed = False
        """The running attempt is in `stalled` only because this coordinator has not seen its ranks yet."""
        self._looked_at = -math.inf
        self._attempt_and_step = (0, 0)
        """The latest that were seen. That step began at `_stepped_at`."""
        self._stepped_at = 0.0

    def restore(self, job: Job, now: float, stalled: ProgressByAttempt, running: ProgressByAttempt) -> None:
        """Continue from an earlier coordinator. Until the ranks report, nothing shows that they have trained since."""
        attempt = job.latest_attempt
        if job.stage is Stage.RUNNING and attempt is not None and attempt.number not in stalled:
            journaled = LastProgress(attempt.completed, job.running_s(attempt, now))
            stalled = {**stalled, attempt.number: running.get(attempt.number, journaled)}
        self._is_assumed = job.stage is Stage.RUNNING
        self.latest = Standstill(stalled=stalled)

    def is_due(self, now: float, nodes: int) -> bool:
        advances = self.latest.no_step_since is None and self.latest.no_progress_since is None
        every_s = LARGE_EVERY_S if advances and nodes >= LARGE_NODES else EVERY_S
        return now - self._looked_at >= every_s

    def look(self, job: Job, now: float, motion: Motion | None, steps_per_s: float | None, has_rows: bool) -> None:
        """Update `latest`. `motion` is None if no rank runs, or if one is not watched."""
        self._looked_at = now
        previous = self.latest
        stalled = dict(previous.stalled)
        is_running = job.stage is Stage.RUNNING
        self.running = {}
        if motion is None or job.latest_attempt is None:
            if self._is_assumed and is_running and has_rows:  # the ranks are there, but their progress is unknown
                self._is_assumed = False
                stalled.pop(job.attempt, None)
            self.latest = Standstill(stalled=stalled)
            return
        self._is_assumed = False

        has_new_step = (job.attempt, motion.step) != self._attempt_and_step
        if has_new_step:
            self._attempt_and_step = (job.attempt, motion.step)
            self._stepped_at = now - motion.since_progress_s

        limit_s = _limit_s(motion, steps_per_s)
        no_progress_since = None
        if motion.since_progress_s >= limit_s:
            # Keep the start time from an earlier look. Computed anew, it would vary with the delay of each report.
            known_since = None if has_new_step else previous.no_progress_since
            no_progress_since = known_since or now - motion.since_progress_s
        # Until a step has been timed, nobody knows when the next is due.
        is_step_overdue = bool(motion.step_s) and now - self._stepped_at >= limit_s

        known = stalled.pop(job.attempt, None)
        if known is not None and _lasts(known, motion, is_quiet=no_progress_since is not None, is_running=is_running):
            stalled[job.attempt] = known
        elif is_running:
            # Only the part of a standstill since the job entered RUNNING counts.
            quiet_s = min(motion.since_progress_s, job.current_stage_s(now))
            self.running = {job.attempt: LastProgress(motion.step, job.running_s(job.latest_attempt, now) - quiet_s)}
            if no_progress_since is not None:
                stalled |= self.running
        self.latest = Standstill(limit_s, self._stepped_at if is_step_overdue else None, no_progress_since, stalled)


def _lasts(known: LastProgress, motion: Motion, *, is_quiet: bool, is_running: bool) -> bool:
    """Return whether the standstill since `known` goes on."""
    if is_running:
        return is_quiet and motion.step <= known.step
    return is_quiet or motion.step <= known.step  # ending ranks also move, so only a new step shows a recovery


def _limit_s(motion: Motion, steps_per_s: float | None) -> float:
    """Return how long a rank may be quiet before it counts as stalled.

    The average step is preferred to the last step, which may include an evaluation.
    """
    if not motion.step_s:
        return BEFORE_STEPS_S if motion.idle else math.inf
    usual_s = 1 / steps_per_s if steps_per_s else motion.step_s
    return max(SHORTEST_S, USUAL_STEPS * usual_s)
