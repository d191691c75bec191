"""Detects hangs from the latest heartbeat of every rank and identifies the ranks that block the job.

Start with `HangDetector`. Say that steps may take 30 s, and that rank 1 has been stuck in the script for 40 s, while
rank 0 waits for it in an all-reduce:

1. The input is each rank's `row`, its latest heartbeat. It includes the process's `state` as `ps` shows it: T is
   stopped by a signal, and D is uninterruptible sleep.
2. Each row becomes an `ObservedRank` (roll_call.py). Both ranks have a `quiet_s` of 40, the time since their last
   progress, and so are `over` their `limit`. Rank 0 is also `inside` a collective.
3. A `Diagnosis` names rank 1 as the only one of the `culprits`, and rank 0 as `waiting`.
4. The detector returns a `Suspected` event for rank 1, and withdraws it if that rank makes progress.

Two wider tests than `inside` say that a rank waits. `awaits_peers` also covers a *meeting*, one of zrun's own exchanges
among the ranks. `blocked` covers both, and also a wait for a stalled GPU.
"""

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from msgspec import structs

from zrun.core.ipc.debugger import DEBUGGER_PHASE
from zrun.core.ipc.group_position import GroupPosition
from zrun.core.ipc.heartbeat import Phase
from zrun.core.ipc.meetings import MeetingPosition
from zrun.core.ipc.rows import RankRow, RowFlag
from zrun.core.strings.formatting import format_ranks, format_ranks_with
from zrun.decisions.events import Suspected, Suspended
from zrun.decisions.hang.collective_rate import IDLE_CPU, CollectiveRate
from zrun.decisions.hang.collective_timeout import collective_limit, wait_limit
from zrun.decisions.hang.device_stall import diagnose_device_stall, resolve_waits
from zrun.decisions.hang.meetings import consider_meetings
from zrun.decisions.hang.roll_call import (
    Diagnosis,
    ObservedRank,
    collective_of,
    diagnose_stall,
    format_details,
    summarize_stall,
)
from zrun.decisions.hang.signs import LIKELY, PROVED, classify_hang, confidence_of, find_second_signs, narrow_suspects
from zrun.decisions.hang.timeouts import WARM_UP, LearnedTimings, Limit, Limits, format_seconds
from zrun.spec.job import Watchdog
from zrun.wire.report import Wait

STOPPED_S: Final = 0.5
"""A rank stopped for this long on the agent's clock, while others run, is not a scheduling artifact."""
NODE_STOPPED_S: Final = 2.5
"""The threshold when all ranks of a node are stopped. It is longer because schedulers suspend nodes in turn."""
EXIT_WINDOW_S: Final = 5.0
"""How long the others may stay in a collective after a rank has exited, before that proves a hang."""
STALE_S: Final = 2.5
"""Older heartbeats are not evaluated: their node may be unreachable, which is not a hang."""
_RESUME_SETTLE_S: Final = 1.5
"""The time for all reports to refresh after a suspension."""
_WEAK_EVIDENCE_FACTOR: Final = 1.5
"""A stall is suspected only after this multiple of its limit if nothing but its duration speaks for a hang."""
_BUSY_S: Final = 3.0
"""A suspect counts as busy for this long after activity, since I/O pauses and reports come once per second."""
_SLOW_FACTOR: Final = 3.0
"""Report a rank that still makes progress as slow once others have waited this multiple of the timeout."""
_SLOW_S: Final = 10.0
"""The minimum wait before a rank is reported as slow."""
_WORKING_CPU: Final = 0.1
"""Cores; the threads of an idle rank use less."""
_CPU_WINDOW_S: Final = 1.5
"""Until a stall is this old, the reported CPU share may stem from before it."""
_ERROR_SETTLE_S: Final = STALE_S + 0.5
"""A communicator error is often secondary to a lost node, which shows within this time."""
_MISMATCH_LIMIT: Final = Limit("mismatch", 10.0, "mismatched collectives cannot complete")
"""The limit for ranks in mismatched collectives, unless their phase has a shorter one."""
_MEETING: Final = "a wait for all ranks"
_POST_TRAINING_PHASE: Final = "post-training work"
_OUTSIDE_STEPS: Final = {Phase.EVAL, Phase.SAVE, Phase.OWN}
"""`Phase.OWN` is a custom phase, which the script has named itself."""


@dataclass(slots=True)
class _RankHistory:
    """A rank's state at the previous check."""

    step: int = 0
    first_step: int = 0
    """Its first step in this attempt, or 0 before that."""
    phase: Phase = Phase.BOOT
    phase_age_s: float = 0.0
    quiet_s: float = 0.0
    stopped: bool = False
    runs_since: float = -math.inf
    """When its timer last started over, as after a suspension. No stall counts from before then."""
    finished_at: float = math.inf
    files_moved_at: float = -math.inf
    active_at: float = -math.inf
    own_phase: str = ""
    rate: CollectiveRate = field(default_factory=CollectiveRate)
    """How often the rank enters collectives, which gives a limit for a loop that shows no steps."""


@dataclass(frozen=True, slots=True)
class _Suspicion:
    """A `Suspected` event, with what is needed to tell when it should be replaced or withdrawn."""

    event: Suspected
    culprits: frozenset[int]
    quiet_s: Mapping[int, float]
    """Seconds without progress, when reported, of each rank whose progress withdraws the suspicion.

    These are the suspects or, after a collective timeout, the waiting ranks.
    """

    def sharper_than(self, other: "_Suspicion") -> bool:
        """Return whether this suspicion is stronger than `other`: newly timed out or proved, or of fewer ranks."""
        if self.event.timed_out and not other.event.timed_out:
            return True
        return (self.event.provable and not other.event.provable) or self.culprits < other.culprits

    def changes(self, other: "_Suspicion") -> bool:
        """Return whether the same suspects changed between busy and idle or slow and stalled.

        A stall that has moved to or from a device or the script's own code also counts, unless `other` is proved.
        """
        same_suspects = self.culprits == other.culprits and self.event.provable is other.event.provable
        slowness_changed = (self.event.kind == "slow") is not (other.event.kind == "slow")
        moved = (self.event.on_device, self.event.own_code) != (other.event.on_device, other.event.own_code)
        if moved and not other.event.provable:
            return True
        activity_changed = (self.event.busy, self.event.on_purpose) != (other.event.busy, other.event.on_purpose)
        return same_suspects and (activity_changed or slowness_changed)


class HangDetector:
    """The hang detector of one attempt. It names suspects; the job state machine decides whether to end them.

    The coordinator calls `look` several times a second with every rank's latest report. The detector reads nothing
    else, not even a clock, and returns an event only when its state changes.

    States::

        calm ----- a suspicion -----> suspecting      Suspected
        suspecting - a sharper one -> suspecting      Suspected: proved, timed out, fewer ranks, or work began or ended
        suspecting -- progress -----> calm            Suspected(cleared), also at a debugger prompt
        either ---- all in state T -> suspended       Suspended, after any suspicion is withdrawn
        suspended -- a rank runs ---> calm            Suspended(stopped=False), and every rank's timer starts over

    A suspicion comes from the first of these checks that has one. The first three prove a hang.

    1. A rank is stopped while others run.
    2. A rank has exited while all others wait in a collective.
    3. A communicator has logged an error, and nothing has moved since.
    4. A rank has waited in a collective for longer than the collective timeout.
    5. A rank has made no progress for the limit of its phase, and there is a second sign, such as peers that wait for
       it or an idle CPU. The wait graph (wait_graph.py) then selects the suspects, and may prove a deadlock. A suspect
       that works or waits on purpose is reported as `busy`, which earns it the collective timeout.

    Invariants:

    - At most one suspicion stands. Progress withdraws it; a check that no longer finds it does not.
    - Time that a rank spends stopped, or that the job spends at a debugger prompt, does not count as a stall.
    - Limits are learned from the slowest rank. A stall under suspicion is learned as a pause, not as a step.

    When the input cannot be trusted, the detector keeps its state and reports nothing: if a report is stale, because a
    silent node is the lease's concern, and if a rank has failed, because that explains why the others wait. If a rank
    is unmonitored, only checks 1 to 3 apply. Nothing here is journaled: a restarted coordinator creates a new detector,
    and clears its predecessor's suspicion unless the new one confirms it (coordinator/watchdog.py).
    """

    def __init__(self, watchdog: Watchdog, attempt: int, learned: LearnedTimings | None = None) -> None:
        self.limits = Limits(watchdog, learned)
        self.collective = collective_limit(watchdog)
        """Replaced by the caller once the timeouts of the script's process groups are known."""
        self.stages: Mapping[int, Sequence[int]] = {}
        """The pipeline stages of each rank. Set by the caller."""
        self.waiting: Mapping[int, Wait] = {}
        """How each stalled rank waits on purpose, if it does. Set by the caller."""
        self.meetings: Mapping[int, MeetingPosition] = {}
        """Each stalled rank's position in zrun's own exchanges. Set by the caller."""
        self.session = False
        """Whether the script uses Session. Set by the caller."""
        self.is_idle = False
        """Whether the ranks may be waiting for work, so that this time is no stall. Set by the caller."""

        self._watchdog = watchdog
        self._setup_is_explicit = watchdog.setup_s != Watchdog().setup_s
        self._attempt = attempt
        self._ranks: dict[int, _RankHistory] = {}
        self._active: _Suspicion | None = None
        self._reported_at = 0.0
        self._suspended = False
        self._resumed_at = -math.inf
        self._first_step = self._learned_step = 0
        """The attempt's first step, and the newest step that `is_well` has learned from."""
        self._debugged_step = -1
        """The latest step with a debugger prompt. Its duration, reported during the next step, is not learned."""

    def is_well(self, quiet_s: float, step_s: float, step: int) -> bool:
        """Return whether a full check can be skipped, and if so learn from the slowest step.

        Call this only when all ranks are in a step. `quiet_s` is their longest reported time without progress.
        """
        self._first_step = self._first_step or min((history.first_step for history in self._ranks.values()), default=0)
        if self._active is not None or self._suspended or not self._first_step or self.is_warming_up(step):
            return False
        if quiet_s >= self.limits.of(Phase.STEP).seconds / 2:
            return False

        # `step_s` is the duration of the step before `step`. Learn it once, unless that step had a debugger prompt.
        if step > max(self._learned_step, self._debugged_step + 1):
            self.limits.record_step(max(step_s, quiet_s), step - self._first_step)
            self._learned_step = step
        return True

    def is_warming_up(self, step: int) -> bool:
        """Return whether the attempt is healthy and `step` is a warm-up step, whose duration is not typical."""
        calm = self._active is None and not self._suspended
        return calm and self._first_step > 0 and step <= self._first_step + WARM_UP

    def learned(self) -> LearnedTimings:
        """Return the timings to pass to the next attempt's detector."""
        return self.limits.learned()

    @property
    def standing(self) -> Suspected | None:
        """The latest suspicion that has not been withdrawn."""
        return self._active.event if self._active else None

    def look(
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
            return []
        if DEBUGGER_PHASE in (phase_names or {}).values():
            return self._pause_for_debugger(rows, now)
        if any(row.flags & (RowFlag.FAILED | RowFlag.ERROR_REPORT) for row in rows.values()):
            return []  # a rank's failure is already being reported, and it explains why the others wait

        self._update_history(rows, now)
        names = phase_names or {}
        # Work out which collective each stalled GPU waits in.
        positions = resolve_waits(rows, standings or {})
        unfinished_rows = [row for _, row in sorted(rows.items()) if not row.has_finished]
        self._learn(unfinished_rows, resumed_step, names)
        live_ranks = [
            self._observe(row, nodes.get(row.rank, ""), names.get(row.rank, ""), positions.get(row.rank, ()), now)
            for row in unfinished_rows
        ]
        live_ranks = self._adjust_limits(live_ranks, now, others_ended=len(unfinished_rows) < len(rows))

        events = self._track_suspension(live_ranks, now)
        if self._suspended:
            return events
        if self.is_idle:
            return [*events, *self._restart_timers(rows, now)]

        if self._watchdog.enabled:
            suspicion = self._check_stopped(live_ranks, now) or self._check_early_exit(rows, live_ranks, nodes, now)
            suspicion = suspicion or self._check_communicator(live_ranks, errors or {})
            # The others may be waiting legitimately for an unmonitored rank.
            has_unmonitored_rank = any(RowFlag.UNSEEN in row.flags for row in unfinished_rows)
            # After a rank has exited, the others' wait is left to `_check_early_exit`.
            exit_explains_wait = len(live_ranks) < len(rows) and any(observed.awaits_peers for observed in live_ranks)
            if suspicion is None and not has_unmonitored_rank and not exit_explains_wait:
                suspicion = self._check_timeout(live_ranks) or self._check_stalled(live_ranks, now)
            events += self._report(suspicion, {observed.rank: observed for observed in live_ranks}, now)
        return events

    def _pause_for_debugger(self, rows: Mapping[int, RankRow], now: float) -> list[Suspected | Suspended]:
        """Restart the timers of all ranks, since any of them may be waiting for the one at the prompt."""
        self._debugged_step = max(row.step for row in rows.values())
        return self._restart_timers(rows, now)

    def _restart_timers(self, rows: Mapping[int, RankRow], now: float) -> list[Suspected | Suspended]:
        for rank in rows:
            self._ranks.setdefault(rank, _RankHistory()).runs_since = now
        return [self._withdraw(now)] if self._active is not None else []

    def _update_history(self, rows: Mapping[int, RankRow], now: float) -> None:
        for rank, row in rows.items():
            history = self._ranks.setdefault(rank, _RankHistory())
            if history.stopped and row.state != "T":
                history.runs_since = now
            history.stopped = row.state == "T"
            if RowFlag.IO_MOVING in row.flags:
                history.files_moved_at = now
            if row.has_finished:
                history.finished_at = min(history.finished_at, now)
            if not row.step:
                history.rate.record(row, now)

    def _learn(self, rows: Sequence[RankRow], resumed_step: int | None, names: Mapping[int, str]) -> None:
        """Learn durations from the slowest rank.

        An attempt that resumes from step 100 has the `first_step` 101. A row at step 105 has the duration of step 104
        in `step_s`. That is recorded as the attempt's 4th step, by which `Limits` tells it from a warm-up step. The
        quiet time at the previous check counts instead if it was longer, unless a suspicion stands.
        """
        longest_step_s = 0.0
        steps_since_first = 0
        for row in rows:
            history = self._ranks[row.rank]
            if row.step and not history.first_step:
                # The first row that is seen may be at step 103, although the attempt began at 101. So count from the
                # resumed step, or from 0. The exception is a training that zrun can save (STOPS_AT_STEP) and that has
                # not reported its resume yet: it may have begun anywhere, so its row is all there is to go by.
                is_start_known = resumed_step is not None or RowFlag.STOPS_AT_STEP not in row.flags
                history.first_step = min(row.step, (resumed_step or 0) + 1) if is_start_known else row.step

            # Learn when a new step has begun, unless the one before it had a debugger prompt.
            if row.step > max(history.step, history.first_step, self._debugged_step + 1):
                steps_since_first = max(steps_since_first, row.step - history.first_step)
                longest_step_s = max(longest_step_s, row.step_s)
                if history.phase is Phase.STEP and self._active is None:
                    longest_step_s = max(longest_step_s, history.quiet_s)

            own_phase = names.get(row.rank, "")
            # When the rank has left an evaluation, a save or a custom phase, learn how long that took.
            if (row.phase, own_phase) != (history.phase, history.own_phase) and history.phase in _OUTSIDE_STEPS:
                # The rank's last report may be one heartbeat old.
                self.limits.record_phase(history.phase, history.phase_age_s + 1.0, history.own_phase)
            history.step = row.step
            history.phase = row.phase
            history.phase_age_s = row.phase_age_s
            history.own_phase = own_phase

        if longest_step_s > 0:
            self.limits.record_step(longest_step_s, steps_since_first)

    def _observe(
        self, row: RankRow, node: str, own_phase: str, standings: Sequence[GroupPosition], now: float
    ) -> ObservedRank:
        """Return the rank with its quiet time and its limit, and record that time and any work in its history.

        Entering or leaving a collective counts as progress.
        """
        history = self._ranks[row.rank]
        quiet = row.age_s
        if RowFlag.RECORDER in row.flags and row.coll_seq:  # collectives are recorded, and it has entered one
            quiet = min(quiet, row.coll_age_s)
        history.quiet_s = min(quiet, now - history.runs_since)

        computes = row.cpu >= _WORKING_CPU and quiet >= _CPU_WINDOW_S
        if RowFlag.DEVICE_STALLED not in row.flags and (computes or row.state == "D" or RowFlag.ACTIVE in row.flags):
            history.active_at = now

        is_warming_up = row.step < history.first_step + WARM_UP
        limit = self.limits.of(row.phase, is_warming_up, own_phase)
        stages = self.stages.get(row.rank, ())
        return ObservedRank(row, node, history.quiet_s, limit, own_phase=own_phase, standings=standings, stages=stages)

    def _adjust_limits(self, live_ranks: list[ObservedRank], now: float, *, others_ended: bool) -> list[ObservedRank]:
        """Replace the phase's limit where it does not fit: in a loop that shows no steps, and after the training."""
        if any(observed.inside for observed in live_ranks):
            live_ranks = [
                observed if observed.row.step else self._with_stepless_limit(observed, now) for observed in live_ranks
            ]
        return [self._with_post_training_limit(observed, others_ended=others_ended) for observed in live_ranks]

    def _with_stepless_limit(self, observed: ObservedRank, now: float) -> ObservedRank:
        """Give a rank that shows no steps a limit that is based on the time between its collectives.

        A loop without an optimizer never seems to leave its setup. A setup limit that the user has set stays in force.
        """
        history = self._ranks[observed.rank]
        limit = history.rate.limit()
        is_in_setup = observed.row.phase in {Phase.BOOT, Phase.SETUP}
        if limit is None or observed.over or self._setup_is_explicit or not is_in_setup:
            return observed
        history.quiet_s = min(history.quiet_s, history.rate.idle_s(now))
        return replace(observed, quiet_s=history.quiet_s, limit=limit)

    def _with_post_training_limit(self, observed: ObservedRank, *, others_ended: bool) -> ObservedRank:
        """Extend the timeout for post-training work, such as a final test or an upload.

        This applies to a rank outside any collective once its Session has closed or other ranks have finished. Neither
        the step timeout nor the exit timeout suits such work.
        """
        is_past_training = observed.row.phase is Phase.EXIT or (others_ended and observed.row.phase is Phase.STEP)
        if observed.awaits_peers or not is_past_training:
            return observed
        limits = (observed.limit, self.limits.of(Phase.OWN, own=_POST_TRAINING_PHASE))
        return replace(observed, limit=max(limits, key=lambda limit: limit.seconds))

    def _track_suspension(self, live_ranks: Sequence[ObservedRank], now: float) -> list[Suspected | Suspended]:
        """Report a suspension once all ranks are stopped, and its end once any of them runs again."""
        events: list[Suspected | Suspended] = []
        alive = [observed for observed in live_ranks if RowFlag.ALIVE in observed.row.flags]
        all_stopped = bool(alive) and all(
            observed.row.state == "T" and observed.row.stopped_s >= STOPPED_S for observed in alive
        )
        if all_stopped and not self._suspended:
            self._suspended = True
            if self._active is not None:
                events.append(self._withdraw(now))
            events.append(Suspended(self._attempt, stopped=True))
        elif self._suspended and any(observed.row.state != "T" for observed in alive):
            self._suspended = False
            self._resumed_at = now
            for history in self._ranks.values():
                history.runs_since = now
            events.append(Suspended(self._attempt, stopped=False))
        return events

    def _check_stopped(self, live_ranks: Sequence[ObservedRank], now: float) -> _Suspicion | None:
        """Detect ranks in state T while another rank runs, which proves a hang."""
        if now - self._resumed_at < _RESUME_SETTLE_S:
            return None

        running_nodes = {observed.node for observed in live_ranks if observed.row.state != "T"}
        stopped = [observed for observed in live_ranks if _is_stopped_while_others_run(observed, running_nodes)]
        if not stopped:
            return None

        rest = [observed for observed in live_ranks if observed not in stopped]
        stopped_by_node = Counter(observed.node for observed in stopped)
        # A node's only rank says nothing about its node.
        frozen = {node for node, count in stopped_by_node.items() if count > 1} - running_nodes
        are_whole_nodes = frozen == set(stopped_by_node) and len({observed.node for observed in live_ranks}) > 1
        diagnosis = Diagnosis("node-frozen" if are_whole_nodes else "stopped", stopped, rest)

        waiting = [observed for observed in rest if observed.inside]
        place = collective_of(diagnosis) if waiting else None
        arrived = waiting + _in_same_collective(stopped, waiting)
        others = f"; {len(arrived)} of {len(live_ranks)} ranks in {place}" if place else ""
        who = format_ranks(observed.rank for observed in stopped)
        if are_whole_nodes:
            who = f"node {', '.join(sorted(frozen))} is frozen: all its ranks ({who})"
        text = f"{who} stopped by a signal{format_details(stopped)}{others}"
        longest = max(observed.row.stopped_s for observed in stopped)
        because = [
            f"in state T for {longest:.1f} s while other ranks run",
            "a stopped process cannot make progress until it receives SIGCONT",
        ]
        return self._build_suspicion(diagnosis, text, because, collective=place)

    def _check_early_exit(
        self, rows: Mapping[int, RankRow], live_ranks: Sequence[ObservedRank], nodes: Mapping[int, str], now: float
    ) -> _Suspicion | None:
        """Detect a rank that exited with code 0 while all others remain in a collective, which proves a hang."""
        finished_rows = [row for row in rows.values() if row.has_finished]
        if not finished_rows or not live_ranks or not all(observed.awaits_peers for observed in live_ranks):
            return None

        # Ranks that are shutting down themselves may take as long as the limit of the exit phase allows.
        are_others_exiting = all(observed.row.phase in {Phase.EXIT, Phase.DONE} for observed in live_ranks)
        window = max(EXIT_WINDOW_S, self.limits.of(Phase.EXIT).seconds) if are_others_exiting else EXIT_WINDOW_S
        since_exit_s = now - max(self._ranks[row.rank].finished_at for row in finished_rows)
        if since_exit_s < window:
            return None
        shortest_wait_s = min(min(observed.quiet_s, observed.row.coll_age_s) for observed in live_ranks)
        if shortest_wait_s < window:
            return None

        exited_ranks = [
            ObservedRank(row, nodes.get(row.rank, ""), since_exit_s, Limit("exit", window, "exit window"))
            for row in finished_rows
        ]
        diagnosis = Diagnosis("early-exit", exited_ranks, live_ranks)
        place = collective_of(diagnosis) or _MEETING
        who = format_ranks(observed.rank for observed in exited_ranks)
        waiting = f"{len(live_ranks)} of {len(rows)} ranks in {place}"
        text = f"{who} ended with code 0 before the others{format_details(exited_ranks)}; {waiting}"
        waiters = format_ranks_with((observed.rank for observed in live_ranks), "has", "have")
        waits = f"{waiters} been in {place} for more than {window:.0f} s"
        because = [f"{who} exited {since_exit_s:.1f} s ago", f"{waits} and cannot complete it"]
        return self._build_suspicion(diagnosis, text, because)

    def _check_communicator(self, live_ranks: Sequence[ObservedRank], errors: Mapping[int, str]) -> _Suspicion | None:
        """Detect a failed communicator, which never recovers. The rank that logs the error need not be its cause."""
        failed = [
            observed.rank for observed in live_ranks if observed.rank in errors and observed.quiet_s >= _ERROR_SETTLE_S
        ]
        if not failed:
            return None
        diagnosis = Diagnosis("communicator-error", live_ranks, [])
        text = f"communication failed, reported by {format_ranks(failed)}: {errors[failed[0]]}"
        because = ["NCCL logged an asynchronous error, and there has been no progress since"]
        return self._build_suspicion(diagnosis, text, because)

    def _check_timeout(self, live_ranks: Sequence[ObservedRank]) -> _Suspicion | None:
        """Detect a wait in a collective that is longer than allowed, whether or not the other ranks make progress."""
        overdue = [
            observed for observed in live_ranks if observed.blocked and observed.quiet_s >= self.collective.seconds
        ]
        if not overdue:
            return None

        diagnosis = _diagnose(live_ranks, self.meetings)
        # Only the time of the ranks that wait for the culprits counts. In a deadlock, the culprits wait for each other.
        waiting = {observed.rank for observed in diagnosis.waiting or diagnosis.culprits}
        overdue = [observed for observed in overdue if observed.rank in waiting]

        # The others may wait for a rank in a phase with a long limit, such as an evaluation. That extends the timeout.
        longest_phase = max((observed.limit for observed in live_ranks), key=lambda limit: limit.seconds)
        limit = wait_limit(self._watchdog, self.collective, longest_phase)
        waited = max((observed.quiet_s for observed in overdue), default=0.0)
        if waited < limit.seconds:
            return None

        reason = (
            f"{format_ranks(observed.rank for observed in overdue)} waited in a collective for {waited:.1f} s; "
            f"the limit is {format_seconds(limit.seconds)} ({limit.source})"
        )
        text = summarize_stall(diagnosis, len(live_ranks))
        confidence = confidence_of(diagnosis, live_ranks, [reason], provable=False)
        because = [reason, *diagnosis.because]
        suspicion = self._build_suspicion(diagnosis, text, because, confidence, timed_out=True, blind_s=waited)
        # The culprits may have been making progress all along, so only that of a waiting rank withdraws this suspicion.
        return replace(suspicion, quiet_s={observed.rank: observed.quiet_s for observed in overdue})

    def _check_stalled(self, live_ranks: Sequence[ObservedRank], now: float) -> _Suspicion | None:
        """Detect ranks that have made no progress within the timeout of their phase.

        Once a rank is over its limit, the diagnosis names the culprits. A *second sign* speaks for a hang: peers wait
        for them, or they use no CPU, are in state D or are blocked on the GIL.

            The culprits                              Result
            have progressed within their own limit    at most a report that they are slow
            are over it, with a second sign           a suspicion, proved if the diagnosis is certain and they idle
            are over it, without a second sign        a suspicion after 1.5 times the limit, if they have a step

        Provably mismatched collectives are reported after `_MISMATCH_LIMIT`, even if no rank is over its limit.

        Signs of work or of a deliberate wait speak against a hang. They prevent no suspicion, but mark it as `busy`.
        """
        unstopped_ranks = [observed for observed in live_ranks if observed.row.state != "T"]
        is_any_over_limit = any(observed.over for observed in unstopped_ranks)
        may_mismatch = any(
            observed.blocked and observed.quiet_s >= _MISMATCH_LIMIT.seconds for observed in unstopped_ranks
        )
        # A stopped rank is left to `_check_stopped`.
        if not (is_any_over_limit or may_mismatch) or len(unstopped_ranks) < len(live_ranks):
            return None

        diagnosis = _diagnose(live_ranks, self.meetings)
        culprits = diagnosis.culprits
        # A diagnosis is `certain` if the culprits cannot unblock themselves, as in a deadlock. To prove a hang, they
        # must also be idle. The CPU time of a rank whose GPU has stalled may be mere spinning, and does not count.
        are_idle = all(observed.device_stalled or observed.row.cpu < IDLE_CPU for observed in culprits)
        provable = diagnosis.certain and are_idle
        limits = [observed.limit for observed in culprits]
        if provable and diagnosis.kind == "mismatched":
            limits.append(_MISMATCH_LIMIT)
        elif not is_any_over_limit:
            return None

        # A certain deadlock gets the shortest timeout, since no rank can do its phase's work while blocked.
        choose = min if diagnosis.certain else max
        limit = choose(limits, key=lambda limit: limit.seconds)
        quiet = min(observed.quiet_s for observed in culprits)
        if quiet < limit.seconds:
            return self._check_slow(diagnosis, limit, len(live_ranks))

        second_signs = find_second_signs(diagnosis, limit)
        computing = not second_signs and not any(observed.blocked for observed in culprits)
        if not second_signs:
            if not all(observed.row.step for observed in culprits) or quiet < _WEAK_EVIDENCE_FACTOR * limit.seconds:
                return None
            second_signs = [f"step {culprits[0].row.step} unchanged"]

        because = [
            (
                f"no progress for {quiet:.1f} s; the limit of this phase is {format_seconds(limit.seconds)} "
                f"({limit.source})"
            )
        ]
        if not all(observed.recorded for observed in live_ranks):
            because.append("collectives are not recorded for this script: only step progress is known")
        confidence = confidence_of(diagnosis, live_ranks, second_signs, provable=provable)

        work_signs = self._signs_of_work(diagnosis, now)
        if computing:
            suspects = format_ranks(observed.rank for observed in culprits)
            work_signs.append(f"the CPU is busy, and no rank is waiting for {suspects}")
        waiting_signs: list[str] = []
        # A patience that the user has set is not extended for deliberate waits.
        if not provable and self._watchdog.patience_s is None:
            waiting_signs = self._signs_of_waiting(diagnosis, live_ranks)

        text = summarize_stall(diagnosis, len(live_ranks))
        because += second_signs
        if not provable:  # these signs explain a longer wait, and a proved hang gets none
            because += work_signs + waiting_signs
        return self._build_suspicion(
            diagnosis, text, because, confidence, busy=bool(work_signs or waiting_signs), on_purpose=bool(waiting_signs)
        )

    def _signs_of_waiting(self, diagnosis: Diagnosis, live_ranks: Sequence[ObservedRank]) -> list[str]:
        """Describe the signs that the suspects wait on purpose.

        A rank that polls while another waits in a collective cannot be told from one that sleeps by mistake.
        """
        free = [observed.rank for observed in diagnosis.culprits if not observed.blocked]
        signs = []
        for how, text in ((Wait.LISTENS, "listens for connections"), (Wait.READS_STDIN, "reads standard input")):
            if ranks := [rank for rank in free if self.waiting.get(rank) is how]:
                signs.append(f"{format_ranks(ranks)} {text}")

        if all(self.waiting.get(observed.rank) is Wait.POLLS and not observed.blocked for observed in live_ranks):
            signs.append("all ranks are polling, and none waits in a collective")
        return signs

    def _signs_of_work(self, diagnosis: Diagnosis, now: float) -> list[str]:
        """Describe the signs that the suspects work. With an explicit patience, only file I/O and the stack count."""
        signs = []
        suspects = [observed for observed in diagnosis.culprits if not observed.device_stalled]
        reading = [observed.rank for observed in suspects if now - self._ranks[observed.rank].files_moved_at < _BUSY_S]
        if reading:
            signs.append(f"{format_ranks_with(reading, 'is', 'are')} reading or writing files")
        if working := [observed.rank for observed in suspects if RowFlag.AT_WORK in observed.row.flags]:
            who = format_ranks_with(working, "is", "are")
            signs.append(f"{who} saving, compiling or evaluating, according to the stack")
        # Only for the `free` culprits, which may be running the script's code, is activity a sign of work.
        active = [observed.rank for observed in diagnosis.free if now - self._ranks[observed.rank].active_at < _BUSY_S]
        if active and self._watchdog.patience_s is None:
            who = format_ranks_with(active, "shows", "show")
            signs.append(f"{who} work (CPU, disk, network, output or a child process)")
        return signs

    def _check_slow(self, diagnosis: Diagnosis, limit: Limit, total: int) -> _Suspicion | None:
        """Report ranks that make progress but keep others waiting. Only the collective timeout ends such a wait."""
        culprits = diagnosis.culprits
        waited = min((observed.quiet_s for observed in diagnosis.waiting), default=0.0)
        in_steps = all(observed.row.phase is Phase.STEP for observed in [*culprits, *diagnosis.waiting])
        # A wait for an evaluation or a profile that has just ended says nothing about the step.
        waited_for_step = min(waited, *(observed.row.phase_age_s for observed in culprits))
        is_long = waited_for_step >= max(_SLOW_S, _SLOW_FACTOR * limit.seconds)
        if diagnosis.kind not in {"not-arrived", "behind"} or not in_steps or not is_long:
            return None

        late = format_ranks_with(
            (observed.rank for observed in culprits), "is making progress but has", "are making progress but have"
        )
        waiters = format_ranks(observed.rank for observed in diagnosis.waiting)
        text = (
            f"{waiters} of {total} ranks have waited {waited:.1f} s in "
            f"{collective_of(diagnosis) or _MEETING}; {late} not arrived{format_details(culprits)}"
        )
        quiet_s = min(observed.quiet_s for observed in culprits)
        because = [
            f"{format_ranks(observed.rank for observed in culprits)} showed progress {quiet_s:.1f} s ago",
            "a slow rank is not treated as hung; only the collective timeout applies",
        ]
        return self._build_suspicion(Diagnosis("slow", culprits, diagnosis.waiting), text, because, LIKELY, busy=True)

    def _build_suspicion(
        self, diagnosis: Diagnosis, text: str, because: list[str], confidence: str = PROVED, **fields: object
    ) -> _Suspicion:
        """Turn a diagnosis into a suspicion and its event. `fields` replace those of the event."""
        first = diagnosis.culprits[0]
        ranks = [observed.rank for observed in diagnosis.culprits]
        on_device = any(observed.device_stalled and observed.row.state != "T" for observed in diagnosis.culprits)
        # The host of a stalled GPU has run ahead to a later batch. In a deadlock or mismatch with several candidates,
        # the first rank is an arbitrary one.
        batch_is_evidence = not on_device and not (diagnosis.sides and diagnosis.ambiguous)
        # For a mismatch, leave out the reasons that the text already gives.
        if diagnosis.kind == "mismatched":
            because = [reason for reason in because if reason not in text]
        several_nodes = diagnosis.ambiguous and any(observed.node != first.node for observed in diagnosis.culprits)

        event = Suspected(
            attempt=self._attempt,
            ranks=ranks,
            kind=classify_hang(diagnosis),
            provable=confidence == PROVED,
            roll_call=text,
            because=because,
            step=first.row.step or None,
            batch=str(first.row.batch) if first.row.batch and batch_is_evidence else None,
            collective=collective_of(diagnosis),
            node=None if several_nodes else first.node or None,
            blind_s=min(observed.quiet_s for observed in [*diagnosis.culprits, *diagnosis.waiting]),
            confidence=confidence,
            ambiguous=diagnosis.ambiguous,
            on_device=on_device,
            timeout_s=self.collective.seconds,
            # A rank `is_held` if it is in a blocking collective or a meeting, and so runs none of the script's code.
            own_code=not self.session and any(not observed.is_held for observed in diagnosis.free),
            sides=list(diagnosis.sides),
        )

        quiet_s = {observed.rank: observed.quiet_s for observed in diagnosis.culprits}
        return _Suspicion(structs.replace(event, **fields), frozenset(ranks), quiet_s)

    def _report(
        self, suspicion: _Suspicion | None, live_ranks: Mapping[int, ObservedRank], now: float
    ) -> list[Suspected | Suspended]:
        """Withdraw the standing suspicion after progress, and report the new one if it adds anything."""
        events: list[Suspected | Suspended] = []
        if self._active is not None and self._has_progressed(self._active, live_ranks):
            events.append(self._withdraw(now))
        before = self._active
        if suspicion is not None and (before is None or suspicion.sharper_than(before) or suspicion.changes(before)):
            self._active = suspicion
            self._reported_at = now
            events.append(suspicion.event)
        return events

    def _has_progressed(self, standing: _Suspicion, live_ranks: Mapping[int, ObservedRank]) -> bool:
        """Return whether a suspect has progressed or been continued, or the wait after an early exit has ended."""
        if standing.event.kind == "early-exit":
            return any(
                not observed.awaits_peers or observed.quiet_s < EXIT_WINDOW_S for observed in live_ranks.values()
            )
        suspects = [live_ranks[rank] for rank in standing.quiet_s if rank in live_ranks]
        if standing.event.kind in {"stopped", "node-frozen"}:
            return any(observed.row.state != "T" for observed in suspects)
        if standing.event.kind == "slow":
            # A slow rank has been making progress all along. What counts is that a waiting rank has moved.
            return any(
                observed.quiet_s < _SLOW_S for rank, observed in live_ranks.items() if rank not in standing.culprits
            )
        # A quiet time that has become shorter has started over since the report.
        return any(
            observed.quiet_s < standing.quiet_s[observed.rank] and observed.row.state != "T" for observed in suspects
        )

    def _withdraw(self, now: float) -> Suspected:
        """Drop the standing suspicion, learn how long the pause was, and return the event that clears it."""
        assert self._active is not None
        event = self._active.event
        self._active = None

        pause = event.blind_s + (now - self._reported_at)
        # The excluded kinds say nothing about how long the script pauses by itself.
        if event.kind not in {"stopped", "node-frozen", "early-exit", "slow"}:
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
        )


def _is_stopped_while_others_run(observed: ObservedRank, running_nodes: set[str]) -> bool:
    row = observed.row
    if row.state != "T":
        return False
    if RowFlag.NODE_OTHERS_RUN in row.flags or observed.node in running_nodes:
        return row.stopped_s >= STOPPED_S
    return bool(running_nodes) and row.stopped_s >= NODE_STOPPED_S


def _in_same_collective(ranks: Sequence[ObservedRank], waiting: Sequence[ObservedRank]) -> list[ObservedRank]:
    """Return those of `ranks` that are inside a collective in which one of `waiting` is.

    The heartbeats are compared too, because a stop is reported before all ranks' positions in their groups are.
    """
    places = {observed.place for observed in waiting}
    entries = {(observed.row.coll_op, observed.row.coll_seq) for observed in waiting}
    return [
        observed
        for observed in ranks
        if observed.inside and (observed.place in places or (observed.row.coll_op, observed.row.coll_seq) in entries)
    ]


def _diagnose(live_ranks: Sequence[ObservedRank], meetings: Mapping[int, MeetingPosition]) -> Diagnosis:
    """Find the culprits from the GPUs' positions, or else from the hosts', and correct that for ranks in meetings.

    If all ranks are stuck alike, `narrow_suspects` picks those in state D or blocked on the GIL.
    """
    diagnosis = diagnose_device_stall(live_ranks) or diagnose_stall(live_ranks)
    return narrow_suspects(consider_meetings(diagnosis, live_ranks, meetings))
