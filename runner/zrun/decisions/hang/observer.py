"""Works out, for the hang detector, how long each rank has been without progress and how long it may be.

The input is a rank's `row`, its latest heartbeat. That includes the process's `state` as `ps` shows it: T is stopped by
a signal, and D is uninterruptible sleep. The output is an `ObservedRank`. If steps may take 30 s and the rank has been
stuck for 40 s, its `no_progress_s` is 40, its `limit` is 30 s, and so `is_past_timeout` holds.
"""

import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from zrun.core.ipc.group_position import GroupPosition
from zrun.core.ipc.heartbeat import Phase
from zrun.core.ipc.rows import RankRow, RowFlag
from zrun.decisions.hang.collective_rate import CollectiveRate
from zrun.decisions.hang.diagnosis import ObservedRank
from zrun.decisions.hang.gaps import Gap, Gaps
from zrun.decisions.hang.timeouts import WARM_UP, Limits
from zrun.spec.job import Watchdog
from zrun.wire.report import Wait

_POST_TRAINING_PHASE: Final = "post-training work"
_OUTSIDE_STEPS: Final = {Phase.EVAL, Phase.SAVE, Phase.OWN}
"""`Phase.OWN` is a custom phase, which the script has named itself."""


@dataclass(slots=True)
class RankHistory:
    """A rank's state at the previous check."""

    step: int = 0
    first_step: int = 0
    """Its first step in this attempt, or 0 before that."""
    phase: Phase = Phase.BOOT
    phase_age_s: float = 0.0
    no_progress_s: float = 0.0
    progress_age_s: float = 0.0
    """The time since its last progress, including any gaps."""
    stopped: bool = False
    timer_restarted_at: float = -math.inf
    """When its timer last started over, as after a suspension. No stall counts from before then."""
    finished_at: float = math.inf
    files_moved_at: float = -math.inf
    """When it last read or wrote files."""
    worked_from: float = -math.inf
    worked_at: float = -math.inf
    """The first and the last time in its latest stall at which it worked, or was blocked in a file system."""
    busy_at: float = -math.inf
    """When it was last a culprit of a stall that counted as work. That also covers work beside a collective."""
    waited_at: float = -math.inf
    """When it last seemed to wait on purpose."""
    custom_phase_name: str = ""
    rate: CollectiveRate = field(default_factory=CollectiveRate)
    """How often the rank enters collectives, which gives a limit for a loop that shows no steps."""

    def note_activity(self, row: RankRow, wait: Wait | None, now: float) -> None:
        # A host that waits for its GPU or for a new group may spin, so nothing counts as work then.
        is_at_work = RowFlag.ACTIVE in row.flags or row.state == "D" or wait in {Wait.BLOCKED, Wait.UNINTERRUPTIBLE}
        if is_at_work and RowFlag.DEVICE_STALLED not in row.flags and not _joins_group(row, wait):
            if self.worked_at < now - self.no_progress_s:
                self.worked_from = now
            self.worked_at = now

    def skip(self, gap: Gap) -> None:
        """Move its times forward, as if the gap had taken no time."""
        self.timer_restarted_at = gap.skip(self.timer_restarted_at)
        self.finished_at = gap.skip(self.finished_at)
        self.files_moved_at = gap.skip(self.files_moved_at)
        self.worked_from = gap.skip(self.worked_from)
        self.worked_at = gap.skip(self.worked_at)
        self.busy_at = gap.skip(self.busy_at)
        self.waited_at = gap.skip(self.waited_at)
        self.rate.skip(gap)


class RankObserver:
    """Remembers each rank from one check to the next, and teaches `limits` how long steps and phases take.

    In each check, the detector calls `update_history`, `learn_durations`, `observe` for each rank, and `adjust_limits`.
    """

    def __init__(self, watchdog: Watchdog, limits: Limits) -> None:
        self.histories: dict[int, RankHistory] = {}
        self.interrupted_step = -1
        """The latest step with a debugger prompt or a gap. Its duration, reported in the next step, is not learned."""
        self.gaps = Gaps()
        self._limits = limits
        self._setup_is_explicit = watchdog.setup_s is None or watchdog.is_set("setup")

    @property
    def first_step(self) -> int:
        """The attempt's first step, or 0 until every rank has begun one."""
        return min((history.first_step for history in self.histories.values()), default=0)

    def restart_timers(self, ranks: Iterable[int], now: float) -> None:
        for rank in ranks:
            self.histories.setdefault(rank, RankHistory()).timer_restarted_at = now

    def skip_gap(self, began_at: float, ended_at: float) -> Gap:
        """Take this time out of every rank's timers, and return the part of it that was not yet known."""
        gap = self.gaps.add(began_at, ended_at)
        for history in self.histories.values():
            history.skip(gap)
            self.interrupted_step = max(self.interrupted_step, history.step)
        return gap

    def is_typical(self, step: int, step_s: float, now: float) -> bool:
        """Return whether to learn `step_s`, the duration of the step before `step`."""
        # Short steps may have gone by between the last report and a gap, so `interrupted_step` can be too early.
        return step > self.interrupted_step + 1 and not self.gaps.seconds_in(step_s, now)

    def update_history(self, rows: Mapping[int, RankRow], now: float, traced: Collection[int]) -> None:
        for rank, row in rows.items():
            history = self.histories.setdefault(rank, RankHistory())
            if history.stopped and row.state != "T":  # it has been continued, as by SIGCONT
                history.timer_restarted_at = now
            history.stopped = row.state == "T" and rank not in traced
            if RowFlag.IO_MOVING in row.flags:
                history.files_moved_at = now
            if row.has_finished:
                history.finished_at = min(history.finished_at, now)
            if not row.step:
                history.rate.record(row, now)

    def learn_durations(
        self,
        rows: Sequence[RankRow],
        resumed_step: int | None,
        names: Mapping[int, str],
        *,
        has_suspicion: bool,
        now: float,
    ) -> None:
        """Learn durations from the slowest rank. `names` are those of the ranks' custom phases.

        An attempt that resumes from step 100 has the `first_step` 101. A row at step 105 has the duration of step 104
        in `step_s`. That is recorded as the attempt's 4th step, by which `Limits` tells it from a warm-up step.
        """
        longest_step_s = 0.0
        steps_since_first = 0
        for row in rows:
            history = self.histories[row.rank]
            if row.step and not history.first_step:
                history.first_step = _first_step_of(row, resumed_step)

            # Learn when a new step has begun.
            if row.step > max(history.step, history.first_step) and self.is_typical(row.step, row.step_s, now):
                steps_since_first = max(steps_since_first, row.step - history.first_step)
                longest_step_s = max(longest_step_s, row.step_s)
                # The limit must also cover the pause seen at the previous check, unless that may be a hang.
                if history.phase is Phase.STEP and not has_suspicion:
                    longest_step_s = max(longest_step_s, history.no_progress_s)
            history.step = row.step
            self._learn_phase(history, row, names.get(row.rank, ""), now)

        if longest_step_s > 0:
            self._limits.record_step(longest_step_s, steps_since_first)

    def _learn_phase(self, history: RankHistory, row: RankRow, own_phase: str, now: float) -> None:
        """Note the rank's phase. If it has left an evaluation, a save or a custom phase, learn how long that took."""
        if (row.phase, own_phase) != (history.phase, history.custom_phase_name) and history.phase in _OUTSIDE_STEPS:
            # The phase may have gone on for up to a second after the last report that showed it.
            self._limits.record_phase(history.phase, history.phase_age_s + 1.0, history.custom_phase_name)
        history.phase = row.phase
        history.phase_age_s = row.phase_age_s - self.gaps.seconds_in(row.phase_age_s, now)
        history.custom_phase_name = own_phase

    def observe(
        self,
        row: RankRow,
        now: float,
        *,
        node: str,
        own_phase: str,
        standings: Sequence[GroupPosition],
        stages: Sequence[int],
        wait: Wait | None,
        tracer: str,
    ) -> ObservedRank:
        """Return the rank with its time without progress and its limit. Note that time and any work in its history.

        Entering or leaving a collective counts as progress. `wait` is what its agent sees it wait for. The other
        keyword arguments are fields of the result.
        """
        history = self.histories[row.rank]
        progress_age_s = row.progress_age_s
        if RowFlag.RECORDER in row.flags and row.collectives_entered:  # otherwise no collective is on record
            progress_age_s = min(progress_age_s, row.coll_age_s)
        no_progress_s = progress_age_s - self.gaps.seconds_in(progress_age_s, now)
        # A row from before a gap may arrive after it. Taking the gap out of its age must not look like progress.
        if progress_age_s >= history.progress_age_s:
            no_progress_s = max(no_progress_s, history.no_progress_s)
        history.progress_age_s = progress_age_s
        history.no_progress_s = min(no_progress_s, now - history.timer_restarted_at)

        history.note_activity(row, wait, now)

        is_warming_up = row.step < history.first_step + WARM_UP
        limit = self._limits.of(row.phase, is_warming_up, own_phase)
        return ObservedRank(
            row,
            node,
            history.no_progress_s,
            limit,
            custom_phase_name=own_phase,
            group_positions=standings,
            pipeline_stages=stages,
            tracer=tracer,
            joins_group=_joins_group(row, wait),
        )

    def adjust_limits(self, live_ranks: list[ObservedRank], now: float, *, others_ended: bool) -> list[ObservedRank]:
        """Replace the phase's limit where it does not fit: in a loop that shows no steps, and after the training."""
        if any(observed.is_in_collective for observed in live_ranks):  # that rank may be waiting for the others
            live_ranks = [
                observed if observed.row.step else self._with_stepless_limit(observed, now) for observed in live_ranks
            ]
        return [self._with_post_training_limit(observed, others_ended=others_ended) for observed in live_ranks]

    def _with_stepless_limit(self, observed: ObservedRank, now: float) -> ObservedRank:
        """Give a rank that shows no steps a limit that is based on the time between its collectives.

        A loop without an optimizer never seems to leave its setup. A setup limit that the user has set stays in force.
        """
        history = self.histories[observed.rank]
        limit = history.rate.limit()
        is_in_setup = observed.row.phase in {Phase.BOOT, Phase.SETUP}
        if limit is None:
            return observed  # it has entered too few collectives to learn from
        if observed.is_past_timeout:
            return observed  # a new limit must not excuse it
        if self._setup_is_explicit or not is_in_setup:
            return observed  # only the default limit of the setup is replaced
        # A rank that works may really be in its set-up, so only its idle time counts against the new limit.
        working_s = max(0.0, observed.no_progress_s - (now - history.worked_at))
        extended = replace(limit, seconds=min(limit.seconds + working_s, observed.limit.seconds))
        return replace(observed, limit=extended, named_after_s=min(limit.seconds, observed.named_after_s))

    def _with_post_training_limit(self, observed: ObservedRank, *, others_ended: bool) -> ObservedRank:
        """Extend the timeout for post-training work, such as a final test or an upload.

        This applies to a rank outside any collective once its Session has closed or other ranks have finished. Neither
        the step timeout nor the exit timeout suits such work.
        """
        is_past_training = observed.row.phase is Phase.EXIT or (others_ended and observed.row.phase is Phase.STEP)
        if observed.awaits_peers or not is_past_training:
            return observed
        limits = (observed.limit, self._limits.of(Phase.OWN, own=_POST_TRAINING_PHASE))
        return replace(observed, limit=max(limits, key=lambda limit: limit.seconds))


def _joins_group(row: RankRow, wait: Wait | None) -> bool:
    return wait is Wait.JOINS and RowFlag.STEPPING not in row.flags


def _first_step_of(row: RankRow, resumed_step: int | None) -> int:
    """Return the step at which a rank began this attempt, given the first of its rows that shows a step."""
    # A training that zrun can save (STOPS_AT_STEP) may have resumed anywhere, and not have reported that yet.
    if resumed_step is None and RowFlag.STOPS_AT_STEP in row.flags:
        return row.step
    # After a resume from step 100, the first row may already show step 103. The attempt still began at 101.
    return min(row.step, (resumed_step or 0) + 1)
