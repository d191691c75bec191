"""Notices that a job stands still, so that no view shows its old speed, healthy ranks or a rising goodput.

This decides nothing, and does not depend on the hang detector, which may be off or allow a phase half an hour.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from zrun.decisions.job.state import LARGE_NODES, AttemptRecord, Job
from zrun.decisions.transitions import LEAVING, Stage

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
UNHEARD_S: Final = 3.0
"""A standstill is only assumed if the ranks' reports are this much older than the attempt's latest time in RUNNING."""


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
    report_age_s: float
    """The age of the oldest report. `since_progress_s` includes the reports' ages."""
    is_saving: bool = False
    """A save is under way, or was when the job left RUNNING. save_time.py counts its time."""


@dataclass(frozen=True, slots=True)
class LastProgress:
    """An attempt's step at its last progress, and its time in RUNNING by then, which survives a change of clock."""

    step: int
    running_s: float
    is_assumed: bool = False
    """No report shows that the ranks have stood still since, as after the coordinator was frozen or restarted."""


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
    unheard: ProgressByAttempt = field(default_factory=dict)
    """The last known progress of the attempts that have left RUNNING while their reports were old."""


ADVANCING: Final = Standstill()


def seconds_since(at: float | None, now: float) -> float | None:
    return None if at is None else round(max(0.0, now - at), 1)


class StandstillWatch:
    """The coordinator passes `look` the ranks' motion whenever that is due, and all views of the job read `latest`.

    A standstill is dated back to the last progress, and is forgotten at the next one: a pause counts as a slow step.
    One that lasts until the job leaves RUNNING stays in `stalled`, or the goodput would jump up at a stop. Nothing is
    journaled: the coordinator stores `stalled`, `unheard` and `running`, and its successor passes them to `restore`.
    """

    def __init__(self) -> None:
        self.latest = ADVANCING
        """Replaced as a whole, because Prometheus reads it from another thread."""
        self.running: ProgressByAttempt = {}
        """The last progress of the attempt that is RUNNING, if any, even if it advances."""
        self._is_assumed = False
        """The running attempt is in `stalled` only because this coordinator has not seen its ranks yet."""
        self._looked_at = -math.inf
        self._woke_at = -math.inf
        """When the looks have last continued after a stall of the coordinator."""
        self._attempt_and_step = (0, 0)
        """The latest that were seen. That step began at `_stepped_at`."""
        self._stepped_at = 0.0
        self._heard_at = -math.inf
        """The time of the oldest report at the previous look."""
        self._is_running = False
        self._left_at = 0.0
        """When the job has last left RUNNING."""

    def restore(self, job: Job, now: float, stored: Standstill, running: ProgressByAttempt) -> None:
        """Continue from an earlier coordinator. Until the ranks report, nothing shows that they have trained since."""
        attempt = job.latest_attempt
        stalled = stored.stalled
        if job.stage is Stage.RUNNING and attempt is not None and attempt.number not in stalled:
            journaled = LastProgress(attempt.completed, job.running_s(attempt, now))
            last = running.get(attempt.number, journaled)
            step = max(last.step, attempt.highest_completed_step)  # the journal may be newer than `running`
            stalled = {**stalled, attempt.number: LastProgress(step, last.running_s, is_assumed=True)}
        self._is_assumed = self._is_running = job.stage is Stage.RUNNING
        self._left_at = job.stage_since
        self.latest = Standstill(stalled=stalled, unheard=stored.unheard)

    def follow_stage(self, job: Job) -> None:
        """Note when the job enters or leaves RUNNING. It may end before the next look."""
        if self._is_running == (job.stage is Stage.RUNNING):
            return
        self._is_running = not self._is_running
        stalled = dict(self.latest.stalled)
        unheard = {number: last for number, last in self.latest.unheard.items() if number != job.attempt}
        if not self._is_running:
            self._left_at = job.stage_since
            last = stalled.get(job.attempt) or self.running.get(job.attempt)
            if last is not None and self._left_at - self._heard_at >= UNHEARD_S:  # the ranks may have gone on since
                unheard[job.attempt] = last
                if job.attempt in stalled:
                    stalled[job.attempt] = replace(last, is_assumed=True)
        if unheard != self.latest.unheard:
            self.latest = replace(self.latest, stalled=stalled, unheard=unheard)

    def is_due(self, now: float, nodes: int) -> bool:
        advances = self.latest.no_step_since is None and self.latest.no_progress_since is None
        every_s = LARGE_EVERY_S if advances and nodes >= LARGE_NODES else EVERY_S
        return now - self._looked_at >= every_s

    def look(self, job: Job, now: float, motion: Motion | None, steps_per_s: float | None, has_rows: bool) -> None:
        """Update `latest`. `motion` is None if no rank runs, or if one is not watched."""
        if SHORTEST_S <= now - self._looked_at < math.inf:
            self._woke_at = now
        self._looked_at = now
        self.follow_stage(job)
        # After the coordinator's own stall, the reports of that time are still in its sockets.
        if motion is not None and now - self._woke_at < UNHEARD_S <= motion.report_age_s:
            return

        previous = self.latest
        stalled = dict(previous.stalled)
        self.running = {}
        if motion is None or job.latest_attempt is None:
            if self._is_assumed and self._is_running and has_rows:  # the ranks are there, but their progress is unknown
                self._is_assumed = False
                stalled.pop(job.attempt, None)
            self.latest = Standstill(stalled=stalled, unheard=previous.unheard)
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

        self._heard_at = now - motion.report_age_s
        known = stalled.pop(job.attempt, None)
        is_saving = motion.is_saving and motion.report_age_s < UNHEARD_S
        is_quiet = no_progress_since is not None and not is_saving
        if self._is_running:
            last = self._look_while_running(job, job.latest_attempt, now, motion, known if is_quiet else None)
            stalled |= {job.attempt: last} if is_quiet else {}
        elif at_end := _standstill_at_end(job, now - self._left_at, motion, known, limit_s):
            stalled[job.attempt] = at_end
        no_step_since = self._stepped_at if is_step_overdue else None
        self.latest = Standstill(limit_s, no_step_since, no_progress_since, stalled, previous.unheard)

    def _look_while_running(
        self, job: Job, attempt: AttemptRecord, now: float, motion: Motion, known: LastProgress | None
    ) -> LastProgress:
        """Return the attempt's last progress. `known` is that of a standstill, if the ranks are still quiet."""
        is_assumed = motion.report_age_s >= UNHEARD_S
        if known is not None and motion.step <= known.step:
            return replace(known, is_assumed=is_assumed)
        # Only the part of a standstill since the job entered RUNNING counts.
        quiet_s = min(motion.since_progress_s, job.current_stage_s(now))
        last = LastProgress(motion.step, job.running_s(attempt, now) - quiet_s, is_assumed)
        self.running = {job.attempt: last}
        return last


def _standstill_at_end(
    job: Job, left_s: float, motion: Motion, known: LastProgress | None, limit_s: float
) -> LastProgress | None:
    """Return the last progress if the attempt stood still when the job left RUNNING, which was `left_s` ago."""
    is_assumed = motion.report_age_s - left_s >= UNHEARD_S
    if known is not None and (not known.is_assumed or motion.step <= known.step):
        return replace(known, is_assumed=known.is_assumed and is_assumed)

    # A stop may have come before the standstill was noticed, if that had already lasted for more than a usual step.
    quiet_s = motion.since_progress_s - left_s
    has_stalled = motion.since_progress_s >= limit_s and quiet_s > limit_s / USUAL_STEPS and not motion.is_saving
    if job.stage not in LEAVING or job.latest_attempt is None or not has_stalled:
        return None
    return LastProgress(motion.step, job.latest_attempt.running_s - quiet_s, is_assumed)


def _limit_s(motion: Motion, steps_per_s: float | None) -> float:
    """Return how long a rank may be quiet before it counts as stalled.

    The average step is preferred to the last step, which may include an evaluation.
    """
    if not motion.step_s:
        return BEFORE_STEPS_S if motion.idle else math.inf
    usual_s = 1 / steps_per_s if steps_per_s else motion.step_s
    return max(SHORTEST_S, USUAL_STEPS * usual_s)
