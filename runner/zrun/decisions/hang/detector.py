"""Detects hangs from the latest heartbeat of every rank and identifies the ranks that block the job.

Say that steps may take 30 s, and that rank 1 has been stuck in the script for 40 s, while rank 0 waits for it:

1. The RankObserver turns each rank's `row`, its latest heartbeat, into an ObservedRank. Both have been quiet for 40 s.
2. One of the checks, in proofs.py or stall_checks.py, returns a Suspicion of rank 1.
3. The detector returns a `Suspected` event for it, and withdraws that if the rank makes progress.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Final

from msgspec import structs

from zrun.core.ipc.debugger import DEBUGGER_PHASE
from zrun.core.ipc.group_position import GroupPosition
from zrun.core.ipc.heartbeat import Phase
from zrun.core.ipc.meetings import MeetingPosition
from zrun.core.ipc.rows import RankRow, RowFlag
from zrun.core.strings.formatting import format_ranks
from zrun.decisions.events import Suspected, Suspended
from zrun.decisions.hang.collective_timeout import collective_limit
from zrun.decisions.hang.device_stall import resolve_waits
from zrun.decisions.hang.diagnosis import ObservedRank
from zrun.decisions.hang.gaps import Gap
from zrun.decisions.hang.observer import RankObserver
from zrun.decisions.hang.proofs import STALE_S, STOPPED_S, check_communicator, check_early_exit, check_stopped
from zrun.decisions.hang.stall_checks import check_stalled, check_timeout
from zrun.decisions.hang.stall_terms import NAMED_AFTER_S, USUAL_FACTOR
from zrun.decisions.hang.suspicion import CheckContext, Suspicion
from zrun.decisions.hang.timeouts import WARM_UP, LearnedTimings, Limits
from zrun.decisions.hang.tracers import describe_holds
from zrun.spec.job import Watchdog
from zrun.wire.report import Wait

_SETTLE_AFTER_SUSPENSION_S: Final = 1.5
"""The time for all reports to refresh after a suspension."""
_LEAST_IDLE_S: Final = 5.0
"""A pause with no longer a break in its work was all work. The agent needs a few seconds to see that work has begun."""


class HangDetector:
    """The hang detector of one attempt. It names suspects; the job state machine decides whether to end them.

    The coordinator calls `check_ranks` several times a second with every rank's latest report. The detector reads
    nothing else, not even a clock, and returns an event only when its state changes.

    States::

        calm ----- a suspicion -----> suspecting      Suspected
        suspecting - a sharper one -> suspecting      Suspected: proved, timed out, fewer ranks, or work began or ended
        suspecting -- progress -----> calm            Suspected(cleared), also at a debugger prompt
        either ---- all stopped ----> suspended       Suspended, after any suspicion is withdrawn
        suspended -- a rank runs ---> calm            Suspended(stopped=False), and every rank's timer starts over

    A stall is found at its phase's limit or after NAMED_AFTER_S, whichever comes first. Before that limit, it is no
    suspicion if the ranks work, or if the job has completed such a pause before. It is then only the `pause`.

    At most one suspicion is active. Progress withdraws it; a check that no longer finds it does not.

    Nothing here is journaled: a restarted coordinator creates a new detector, and clears its predecessor's suspicion
    unless the new one confirms it (coordinator/watchdog.py).
    """

    def __init__(self, watchdog: Watchdog, attempt: int, learned: LearnedTimings | None = None) -> None:
        self.limits = Limits(watchdog, learned)
        self.collective_wait_limit = collective_limit(watchdog)
        """Replaced by the caller once the timeouts of the script's process groups are known."""
        self.pipeline_stages: Mapping[int, Sequence[int]] = {}
        """The pipeline stages of each rank. Set by the caller."""
        self.deliberate_waits: Mapping[int, Wait] = {}
        """How each stalled rank waits on purpose, if it does. Set by the caller."""
        self.tracers: Mapping[int, str] = {}
        """The debugger or profiler that holds each traced rank stopped. Set by the caller."""
        self.meeting_positions: Mapping[int, MeetingPosition] = {}
        """Each stalled rank's position in zrun's own exchanges. Set by the caller."""
        self.group_timeouts: Mapping[int, tuple[float, float]] = {}
        """Each process group's timeout, with zrun and without. Set by the caller."""
        self.uses_session = False
        """Whether the script uses Session. Set by the caller."""
        self.gpus_work = False
        """Whether one of the job's GPUs reads or writes its memory. Set by the caller."""
        self.is_idle = False
        """Whether the ranks may be waiting for work, so that this time is no stall. Set by the caller."""

        self._watchdog = watchdog
        self._attempt = attempt
        self._observer = RankObserver(watchdog, self.limits)
        self._suspicion: Suspicion | None = None
        self._reported_at = 0.0
        self._pause: Suspicion | None = None
        """The latest look at the current stall, whether or not that is a suspicion."""
        self._pause_phase = (Phase.BOOT, "")
        self._was_pause_idle = False
        self._suspended = False
        self._suspended_at = 0.0
        self._suspension_ended_at = -math.inf
        self._held_since: float | None = None
        """Since when a tracer has held any rank."""
        self._first_step = self._learned_step = 0
        """The attempt's first step, and the newest step that `is_well` has learned from."""

    def check_ranks(
        self,
        rows: Mapping[int, RankRow],
        now: float,
        report_age: Mapping[int, float],
        nodes: Mapping[int, str],
        resumed_step: int | None = None,
        phase_names: Mapping[int, str] | None = None,
        standings: Mapping[int, Sequence[GroupPosition]] | None = None,
        errors: Mapping[int, str] | None = None,
    ) -> list[Suspected | Suspended]:
        """Check all ranks and return the suspicions and suspensions that began or ended.

        Args:
            rows: The latest heartbeat of every rank of the attempt.
            now: The current time in seconds.
            report_age: Seconds since each rank's heartbeat arrived.
            nodes: The node of each rank.
            resumed_step: The completed step that the attempt resumed from; None while unknown.
            phase_names: The phase name of each rank that is in a custom phase.
            standings: The position of each stalled rank in each of its process groups.
            errors: The communicator errors that ranks have logged.

        """
        if not rows or any(report_age.get(rank, 0.0) > STALE_S for rank in rows):
            return []  # a silent node is no hang, and is left to its lease
        if DEBUGGER_PHASE in (phase_names or {}).values():
            return self._pause_for_debugger(rows, now)
        if any(row.flags & (RowFlag.FAILED | RowFlag.ERROR_REPORT) for row in rows.values()):
            return []  # a rank's failure is already being reported, and it explains why the others wait

        self._follow_tracers(rows, now)
        live_ranks = self._observe_live_ranks(
            rows, nodes, resumed_step, phase_names=phase_names or {}, standings=standings or {}, now=now
        )
        events = self._track_suspension(live_ranks, now)
        if self._suspended:
            return events
        if self.is_idle:
            return [*events, *self._restart_timers(rows, now)]

        if self._watchdog.enabled:
            suspicion = self._run_checks(rows, live_ranks, nodes, errors or {}, now=now)
            by_rank = {observed.rank: observed for observed in live_ranks}
            self._follow_pause(suspicion, by_rank, now)
            events += self._report(suspicion, by_rank, now) or self._report_holds(live_ranks)
        return events

    def _observe_live_ranks(
        self,
        rows: Mapping[int, RankRow],
        nodes: Mapping[int, str],
        resumed_step: int | None,
        *,
        phase_names: Mapping[int, str],
        standings: Mapping[int, Sequence[GroupPosition]],
        now: float,
    ) -> list[ObservedRank]:
        """Learn from the heartbeats. Return each unfinished rank, with its time without progress and its limit."""
        self._observer.update_history(rows, now, self.tracers)
        # Work out which collective each stalled GPU waits in.
        positions = resolve_waits(rows, standings)
        unfinished_rows = [row for _, row in sorted(rows.items()) if not row.has_finished]
        self._observer.learn_durations(
            unfinished_rows, resumed_step, phase_names, has_suspicion=self._suspicion is not None, now=now
        )

        live_ranks = [
            self._observer.observe(
                row,
                now,
                node=nodes.get(row.rank, ""),
                own_phase=phase_names.get(row.rank, ""),
                standings=positions.get(row.rank, ()),
                stages=self.pipeline_stages.get(row.rank, ()),
                wait=self.deliberate_waits.get(row.rank),
                tracer=self.tracers.get(row.rank, ""),
            )
            for row in unfinished_rows
        ]
        return self._observer.adjust_limits(live_ranks, now, others_ended=len(unfinished_rows) < len(rows))

    def _run_checks(
        self,
        rows: Mapping[int, RankRow],
        live_ranks: Sequence[ObservedRank],
        nodes: Mapping[int, str],
        errors: Mapping[int, str],
        *,
        now: float,
    ) -> Suspicion | None:
        """Return the suspicion of the first check that has one. Proofs of a hang come before time limits."""
        context = CheckContext(
            attempt=self._attempt,
            watchdog=self._watchdog,
            limits=self.limits,
            collective_wait_limit=self.collective_wait_limit,
            histories=self._observer.histories,
            deliberate_waits=self.deliberate_waits,
            meeting_positions=self.meeting_positions,
            uses_session=self.uses_session,
            group_timeouts=self.group_timeouts,
            gpus_work=self.gpus_work,
            gaps_s=self._observer.gaps.total_s,
        )

        # Just after a suspension, some reports still show their ranks as stopped.
        was_just_suspended = now - self._suspension_ended_at < _SETTLE_AFTER_SUSPENSION_S
        if not was_just_suspended and (proof := check_stopped(context, live_ranks)):
            return proof
        # A rank may be held in a collective that another has completed before its exit.
        if not self.tracers and (proof := check_early_exit(context, rows, live_ranks, nodes, now=now)):
            return proof
        if proof := check_communicator(context, live_ranks, errors):
            return proof

        if any(RowFlag.UNSEEN in observed.row.flags for observed in live_ranks):
            return None  # the others may be waiting legitimately for this unmonitored rank
        if len(live_ranks) < len(rows) and not self.tracers and any(observed.awaits_peers for observed in live_ranks):
            return None  # after a rank has exited, the others' wait is left to `check_early_exit`
        return check_timeout(context, live_ranks, now) or check_stalled(context, live_ranks, now)

    def _follow_pause(self, suspicion: Suspicion | None, live_ranks: Mapping[int, ObservedRank], now: float) -> None:
        """Keep the latest look at a stall, and learn the stall's length once it is over."""
        if self._pause is not None and self._pause.has_progressed(live_ranks):
            seconds = min(self._pause.no_progress_s.values())
            self.limits.record_completed_pause(*self._pause_phase, seconds, was_idle=self._was_pause_idle)
            self._pause = None
        if suspicion is not None and suspicion.event.stall is not None and not suspicion.event.timed_out:
            first = live_ranks[suspicion.event.ranks[0]]
            was_idle = self._pause is not None and self._was_pause_idle
            stall = suspicion.event.stall
            is_idle = not stall.activity.is_work and now - stall.idle_since >= _LEAST_IDLE_S
            self._was_pause_idle = was_idle or is_idle
            self._pause = suspicion
            self._pause_phase = (first.row.phase, first.custom_phase_name)

    def _report(
        self, suspicion: Suspicion | None, live_ranks: Mapping[int, ObservedRank], now: float
    ) -> list[Suspected | Suspended]:
        """Withdraw the active suspicion after progress, and report the new one if it adds anything."""
        events: list[Suspected | Suspended] = []
        if self._suspicion is not None and self._suspicion.has_progressed(live_ranks):
            events.append(self._withdraw(now))
        if suspicion is None:
            return events
        earlier = self._suspicion
        is_news = not _is_excused(suspicion.event, now) if earlier is None else suspicion.replaces(earlier)
        if is_news:
            self._suspicion = suspicion
            self._reported_at = now
            events.append(suspicion.event)
        return events

    def _report_holds(self, live_ranks: Sequence[ObservedRank]) -> list[Suspected | Suspended]:
        """Report an unproved suspicion again when a tracer takes hold or lets go, which stops or resumes the wait."""
        suspicion = self._suspicion
        if suspicion is None or suspicion.event.provable or suspicion.event.timed_out:
            return []
        holds = describe_holds(live_ranks)
        if holds == suspicion.event.held_by_tracer:
            return []
        self._suspicion = replace(suspicion, event=structs.replace(suspicion.event, held_by_tracer=holds))
        return [self._suspicion.event]

    def _withdraw(self, now: float) -> Suspected:
        """Drop the active suspicion, learn how long the pause was, and return the event that clears it."""
        assert self._suspicion is not None
        event = self._suspicion.event
        self._suspicion = None

        pause = event.blind_s + (now - self._reported_at)  # `blind_s` is the part before the report
        # The excluded kinds say nothing about how long the script pauses by itself. A pause within its limit is no
        # reason to raise one.
        is_early = event.stall is not None and event.stall.is_early
        if event.kind not in {"stopped", "node-frozen", "early-exit", "slow"} and not is_early:
            self.limits.record_pause(pause)

        return Suspected(
            attempt=self._attempt,
            ranks=event.ranks,
            kind=event.kind,
            provable=False,
            roll_call=f"{format_ranks(event.ranks)} made progress again after {pause:.1f} s",
            because=["progress was seen"],
            step=event.step,
            batch=event.batch,
            collective=event.collective,
            node=event.node,
            cleared=True,
            blind_s=pause,
            was_all_work=event.stall is not None and not event.timed_out and not self._was_pause_idle,
        )

    # Time that is no stall

    def skip_gap(self, began_at: float, ended_at: float) -> None:
        """Take a time in which zrun did not run out of the current stall, and out of all that is learned."""
        gap = self._observer.skip_gap(began_at, ended_at)
        self._reported_at = gap.skip(self._reported_at)
        self._suspicion = _after(self._suspicion, gap)
        self._pause = _after(self._pause, gap)

    def _follow_tracers(self, rows: Mapping[int, RankRow], now: float) -> None:
        """Once the tracers have let go, treat the time for which they have held a rank as a gap."""
        held_s = max((rows[rank].stopped_s for rank in self.tracers if rank in rows), default=0.0)
        if held_s >= STOPPED_S:
            if self._held_since is None:
                self._held_since = now - held_s
        elif self._held_since is not None:
            # Unlike in other gaps, the checks have gone on, and have counted this time.
            for history in self._observer.histories.values():
                history.no_progress_s = 0.0
            self.skip_gap(self._held_since, now)
            self._held_since = None

    def _pause_for_debugger(self, rows: Mapping[int, RankRow], now: float) -> list[Suspected | Suspended]:
        """Restart the timers of all ranks, since any of them may be waiting for the one at the prompt."""
        self._observer.interrupted_step = max(row.step for row in rows.values())
        return self._restart_timers(rows, now)

    def _restart_timers(self, rows: Mapping[int, RankRow], now: float) -> list[Suspected | Suspended]:
        self._observer.restart_timers(rows, now)
        self._pause = None
        return [self._withdraw(now)] if self._suspicion is not None else []

    def _track_suspension(self, live_ranks: Sequence[ObservedRank], now: float) -> list[Suspected | Suspended]:
        """Report a suspension once a signal has stopped all ranks (state T), and its end once any runs again."""
        events: list[Suspected | Suspended] = []
        alive = [observed for observed in live_ranks if RowFlag.ALIVE in observed.row.flags]
        all_stopped = bool(alive) and all(
            observed.row.state == "T" and observed.row.stopped_s >= STOPPED_S for observed in alive
        )
        if all_stopped and not self._suspended:
            self._suspended = True
            self._suspended_at = now - max(observed.row.stopped_s for observed in alive)
            self._pause = None
            if self._suspicion is not None:
                events.append(self._withdraw(now))
            events.append(Suspended(self._attempt, stopped=True))
        elif self._suspended and any(observed.row.state != "T" for observed in alive):
            self._suspended = False
            self._suspension_ended_at = now
            self.skip_gap(self._suspended_at, now)
            for history in self._observer.histories.values():
                history.timer_restarted_at = now
            events.append(Suspended(self._attempt, stopped=False))
        return events

    # The coordinator's other questions

    def is_well(self, quiet_s: float, step_s: float, step: int, now: float = math.inf) -> bool:
        """Return whether a full check can be skipped, and if so learn from the slowest step.

        Call this only when all ranks are in a step. `quiet_s` is their longest reported time without progress.
        """
        self._first_step = self._first_step or self._observer.first_step
        if self._suspicion is not None or self._pause is not None or self._suspended or self._held_since is not None:
            return False  # only a full check can find that this has ended
        if not self._first_step or self.is_warming_up(step):
            return False  # the usual duration of this attempt's steps is not known yet
        if quiet_s >= min(self.limits.of(Phase.STEP).seconds, NAMED_AFTER_S) / 2:
            return False  # a rank is halfway to its timeout, so a hang may have begun

        # `step_s` is the duration of the step before `step`. Learn it once.
        if step > self._learned_step and self._observer.is_typical(step, max(step_s, quiet_s), now):
            self.limits.record_step(max(step_s, quiet_s), step - self._first_step)
            self._learned_step = step
        return True

    def is_warming_up(self, step: int) -> bool:
        """Return whether the attempt is healthy and `step` is a warm-up step, whose duration is not typical."""
        calm = self._suspicion is None and not self._suspended
        return calm and self._first_step > 0 and step <= self._first_step + WARM_UP

    def learned_timings(self) -> LearnedTimings:
        """Return the timings to pass to the next attempt's detector."""
        return self.limits.learned_timings()

    @property
    def active_suspicion(self) -> Suspected | None:
        """The latest suspicion that has not been withdrawn."""
        return self._suspicion.event if self._suspicion else None

    @property
    def pause(self) -> Suspected | None:
        """The latest look at the current stall. Unless that is a suspicion too, it is shown but not journaled."""
        return self._pause.event if self._pause else None


def _after(suspicion: Suspicion | None, gap: Gap) -> Suspicion | None:
    if suspicion is None or suspicion.event.stall is None:
        return suspicion
    return replace(suspicion, event=structs.replace(suspicion.event, stall=suspicion.event.stall.after(gap)))


def _is_excused(event: Suspected, now: float) -> bool:
    """Whether the stall is within its phase's limit, and the ranks work or have completed such a pause before."""
    stall = event.stall
    if stall is None or not stall.is_early or event.provable:
        return False
    return stall.activity.is_work or now - stall.began_at < USUAL_FACTOR * stall.usual_s
