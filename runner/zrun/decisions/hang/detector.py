"""Detects hangs from the latest heartbeat of every rank and identifies the ranks that block the job."""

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
STALE_S: Final = 2.5
"""Older heartbeats are not evaluated: their node may be unreachable, which is not a hang."""
_RESUME_SETTLE_S: Final = 1.5
"""The time for all reports to refresh after a suspension."""
_WEAK_EVIDENCE_FACTOR: Final = 1.5
"""The timeout multiplier when an unchanged step is the only second sign."""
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
"""Applies if every phase involved allows more, as when all ranks evaluate."""
_MEETING: Final = "a wait for all ranks"
_POST_TRAINING_PHASE: Final = "post-training work"
_OUTSIDE_STEPS: Final = {Phase.EVAL, Phase.SAVE, Phase.OWN}


@dataclass(slots=True)
class _RankHistory:
    """A rank's state at the previous check."""

    step: int = 0
    first: int = 0
    phase: Phase = Phase.BOOT
    phase_age_s: float = 0.0
    quiet_s: float = 0.0
    stopped: bool = False
    runs_since: float = -math.inf
    finished_at: float = math.inf
    files_moved_at: float = -math.inf
    active_at: float = -math.inf
    own_phase: str = ""
    rate: CollectiveRate = field(default_factory=CollectiveRate)


@dataclass(frozen=True, slots=True)
class _Suspicion:
    event: Suspected
    culprits: frozenset[int]
    quiet_s: Mapping[int, float]
    """Seconds without progress, when reported, of each rank whose progress withdraws the suspicion.

    These are the suspects or, after a collective timeout, the waiting ranks.
    """

    def sharper_than(self, other: "_Suspicion") -> bool:
        if self.event.timed_out and not other.event.timed_out:
            return True
        return (self.event.provable and not other.event.provable) or self.culprits < other.culprits

    def changes(self, other: "_Suspicion") -> bool:
        """Return whether the same suspects changed between busy and idle or slow and stalled.

        A stall that has moved to or from a device or the script's own code also counts, unless `other` is proved.
        """
        same = self.culprits == other.culprits and self.event.provable is other.event.provable
        slowed = (self.event.kind == "slow") is not (other.event.kind == "slow")
        moved = (self.event.on_device, self.event.own_code) != (other.event.on_device, other.event.own_code)
        if moved and not other.event.provable:
            return True
        activity = (self.event.busy, self.event.on_purpose) != (other.event.busy, other.event.on_purpose)
        return same and (activity or slowed)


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
        self._first = self._newest = 0
        self._debugged_step = -1
        """The latest step with a debugger prompt. Its duration, reported during the next step, is not learned."""

    def is_well(self, quiet_s: float, step_s: float, step: int) -> bool:
        """Return whether a full check can be skipped, and if so learn from the slowest step.

        Call this only when all ranks are in a step. `quiet_s` is their longest reported time without progress.
        """
        self._first = self._first or min((history.first for history in self._ranks.values()), default=0)
        if self._active is not None or self._suspended or not self._first or self.is_warming_up(step):
            return False
        if quiet_s >= self.limits.of(Phase.STEP).seconds / 2:
            return False
        if step > max(self._newest, self._debugged_step + 1):
            self.limits.record_step(max(step_s, quiet_s), step - self._first)
            self._newest = step
        return True

    def is_warming_up(self, step: int) -> bool:
        """Return whether the attempt is healthy and `step` is a warm-up step, whose duration is not typical."""
        calm = self._active is None and not self._suspended
        return calm and self._first > 0 and step <= self._first + WARM_UP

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
        standing = resolve_waits(rows, standings or {})
        running = [row for _, row in sorted(rows.items()) if not row.has_finished]
        self._learn(running, resumed_step, names)
        seen = [
            self._observe(row, nodes.get(row.rank, ""), names.get(row.rank, ""), standing.get(row.rank, ()), now)
            for row in running
        ]
        waited_for = any(s.inside for s in seen)
        seen = [self._without_steps(s, now) if waited_for and not s.row.step else s for s in seen]
        seen = [self._after_training(s, others_ended=len(running) < len(rows)) for s in seen]
        events = self._suspend(seen, now)
        if self._suspended:
            return events
        if self.is_idle:
            return [*events, *self._restart_timers(rows, now)]
        if self._watchdog.enabled:
            suspicion = self._check_stopped(seen, now) or self._check_early_exit(rows, seen, nodes, now)
            suspicion = suspicion or self._check_communicator(seen, errors or {})
            if any(RowFlag.UNSEEN in row.flags for row in running):
                pass  # the others may be waiting legitimately for an unmonitored rank
            elif suspicion is None and not (len(seen) < len(rows) and any(s.awaits_peers for s in seen)):
                suspicion = self._check_timeout(seen) or self._check_stalled(
                    seen, now
                )  # unless an early exit explains the wait
            events += self._report(suspicion, {s.rank: s for s in seen}, now)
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
        """Learn durations from the slowest rank. Time under suspicion does not count as step time."""
        longest = 0.0
        index = 0
        for row in rows:
            history = self._ranks[row.rank]
            if row.step and not history.first:
                exact = resumed_step is not None or RowFlag.STOPS_AT_STEP not in row.flags
                history.first = min(row.step, (resumed_step or 0) + 1) if exact else row.step
            if row.step > max(history.step, history.first, self._debugged_step + 1):
                index = max(index, row.step - history.first)
                longest = max(longest, row.step_s)
                if history.phase is Phase.STEP and self._active is None:
                    longest = max(longest, history.quiet_s)
            own = names.get(row.rank, "")
            if (row.phase, own) != (history.phase, history.own_phase) and history.phase in _OUTSIDE_STEPS:
                # The rank's last report may be one heartbeat old.
                self.limits.record_phase(history.phase, history.phase_age_s + 1.0, history.own_phase)
            history.step, history.phase = row.step, row.phase
            history.phase_age_s = row.phase_age_s
            history.own_phase = own
        if longest > 0:
            self.limits.record_step(longest, index)

    def _observe(
        self, row: RankRow, node: str, own_phase: str, standings: Sequence[GroupPosition], now: float
    ) -> ObservedRank:
        history = self._ranks[row.rank]
        quiet = row.age_s
        if RowFlag.RECORDER in row.flags and row.coll_seq:
            quiet = min(quiet, row.coll_age_s)
        history.quiet_s = min(quiet, now - history.runs_since)
        computes = row.cpu >= _WORKING_CPU and quiet >= _CPU_WINDOW_S
        if RowFlag.DEVICE_STALLED not in row.flags and (computes or row.state == "D" or RowFlag.ACTIVE in row.flags):
            history.active_at = now
        warm = row.step < history.first + WARM_UP
        limit = self.limits.of(row.phase, warm, own_phase)
        return ObservedRank(row, node, history.quiet_s, limit, own_phase, standings, self.stages.get(row.rank, ()))

    def _without_steps(self, seen: ObservedRank, now: float) -> ObservedRank:
        """Apply the collective-rate timeout to a rank whose apparent setup is a loop without an optimizer."""
        history = self._ranks[seen.rank]
        limit = history.rate.limit()
        if limit is None or seen.over or self._setup_is_explicit or seen.row.phase not in {Phase.BOOT, Phase.SETUP}:
            return seen
        history.quiet_s = min(history.quiet_s, history.rate.idle_s(now))
        return replace(seen, quiet_s=history.quiet_s, limit=limit)

    def _after_training(self, seen: ObservedRank, *, others_ended: bool) -> ObservedRank:
        """Extend the timeout for post-training work, such as a final test or an upload.

        This applies to a rank outside any collective once its Session has closed or other ranks have finished. Neither
        the step timeout nor the exit timeout suits such work.
        """
        if seen.awaits_peers or not (seen.row.phase is Phase.EXIT or (others_ended and seen.row.phase is Phase.STEP)):
            return seen
        limits = (seen.limit, self.limits.of(Phase.OWN, own=_POST_TRAINING_PHASE))
        return replace(seen, limit=max(limits, key=lambda limit: limit.seconds))

    def _suspend(self, seen: Sequence[ObservedRank], now: float) -> list[Suspected | Suspended]:
        events: list[Suspected | Suspended] = []
        alive = [s for s in seen if RowFlag.ALIVE in s.row.flags]
        all_stopped = bool(alive) and all(s.row.state == "T" and s.row.stopped_s >= STOPPED_S for s in alive)
        if all_stopped and not self._suspended:
            self._suspended = True
            if self._active is not None:
                events.append(self._withdraw(now))
            events.append(Suspended(self._attempt, stopped=True))
        elif self._suspended and any(s.row.state != "T" for s in alive):
            self._suspended = False
            self._resumed_at = now
            for history in self._ranks.values():
                history.runs_since = now
            events.append(Suspended(self._attempt, stopped=False))
        return events

    def _check_stopped(self, seen: Sequence[ObservedRank], now: float) -> _Suspicion | None:
        """Detect ranks in state T while another rank runs, which proves a hang."""
        if now - self._resumed_at < _RESUME_SETTLE_S:
            return None
        running_nodes = {s.node for s in seen if s.row.state != "T"}
        stopped = [
            s
            for s in seen
            if s.row.state == "T"
            and (
                (s.row.stopped_s >= STOPPED_S and (RowFlag.NODE_OTHERS_RUN in s.row.flags or s.node in running_nodes))
                or (s.row.stopped_s >= NODE_STOPPED_S and running_nodes)
            )
        ]
        if not stopped:
            return None
        rest = [s for s in seen if s not in stopped]
        stopped_by_node = Counter(s.node for s in stopped)
        # A node's only rank says nothing about its node.
        frozen = {node for node, count in stopped_by_node.items() if count > 1} - running_nodes
        whole = frozen == set(stopped_by_node) and len({s.node for s in seen}) > 1
        diagnosis = Diagnosis("node-frozen" if whole else "stopped", stopped, rest)
        waiting = [s for s in rest if s.inside]
        place = collective_of(diagnosis) if waiting else None
        arrived = waiting + _in_same_collective(stopped, waiting)
        others = f"; {len(arrived)} of {len(seen)} ranks in {place}" if place else ""
        who = (
            f"node {', '.join(sorted(frozen))} is frozen: all its ranks ({format_ranks(s.rank for s in stopped)})"
            if whole
            else ""
        )
        text = f"{who or format_ranks(s.rank for s in stopped)} stopped by a signal{format_details(stopped)}{others}"
        longest = max(s.row.stopped_s for s in stopped)
        because = [
            f"in state T for {longest:.1f} s while other ranks run",
            "a stopped process cannot make progress until it receives SIGCONT",
        ]
        return self._build_suspicion(diagnosis, text, because, collective=place)

    def _check_early_exit(
        self, rows: Mapping[int, RankRow], seen: Sequence[ObservedRank], nodes: Mapping[int, str], now: float
    ) -> _Suspicion | None:
        """Detect a rank that exited with code 0 while all others remain in a collective, which proves a hang."""
        left = [row for row in rows.values() if row.has_finished]
        if not left or not seen or not all(s.awaits_peers for s in seen):
            return None
        leaving = all(s.row.phase in {Phase.EXIT, Phase.DONE} for s in seen)
        window = max(EXIT_WINDOW_S, self.limits.of(Phase.EXIT).seconds) if leaving else EXIT_WINDOW_S
        since = now - max(self._ranks[row.rank].finished_at for row in left)
        if since < window or min(min(s.quiet_s, s.row.coll_age_s) for s in seen) < window:
            return None
        gone = [ObservedRank(row, nodes.get(row.rank, ""), since, Limit("exit", window, "exit window")) for row in left]
        diagnosis = Diagnosis("early-exit", gone, seen)
        place = collective_of(diagnosis) or _MEETING
        who = format_ranks(s.rank for s in gone)
        waiting = f"{len(seen)} of {len(rows)} ranks in {place}"
        text = f"{who} ended with code 0 before the others{format_details(gone)}; {waiting}"
        waits = (
            f"{format_ranks_with((s.rank for s in seen), 'has', 'have')} been in {place} for more than {window:.0f} s"
        )
        because = [f"{who} exited {since:.1f} s ago", f"{waits} and cannot complete it"]
        return self._build_suspicion(diagnosis, text, because)

    def _check_communicator(self, seen: Sequence[ObservedRank], errors: Mapping[int, str]) -> _Suspicion | None:
        """A failed communicator never recovers. The rank that logs the error need not be its cause."""
        failed = [s.rank for s in seen if s.rank in errors and s.quiet_s >= _ERROR_SETTLE_S]
        if not failed:
            return None
        diagnosis = Diagnosis("communicator-error", seen, [])
        text = f"communication failed, reported by {format_ranks(failed)}: {errors[failed[0]]}"
        because = ["NCCL logged an asynchronous error, and there has been no progress since"]
        return self._build_suspicion(diagnosis, text, because)

    def _check_timeout(self, seen: Sequence[ObservedRank]) -> _Suspicion | None:
        """A rank has waited in a collective for longer than allowed, whether or not the others make progress."""
        overdue = [s for s in seen if s.blocked and s.quiet_s >= self.collective.seconds]
        if not overdue:
            return None
        diagnosis = _diagnose(seen, self.meetings)
        waiting = {s.rank for s in diagnosis.waiting or diagnosis.culprits}
        overdue = [s for s in overdue if s.rank in waiting]
        longest_phase = max((s.limit for s in seen), key=lambda limit: limit.seconds)
        limit = wait_limit(self._watchdog, self.collective, longest_phase)
        waited = max((s.quiet_s for s in overdue), default=0.0)
        if waited < limit.seconds:
            return None
        reason = (
            f"{format_ranks(s.rank for s in overdue)} waited in a collective for {waited:.1f} s; "
            f"the limit is {format_seconds(limit.seconds)} ({limit.source})"
        )
        text = summarize_stall(diagnosis, len(seen))
        confidence = confidence_of(diagnosis, seen, [reason], provable=False)
        because = [reason, *diagnosis.because]
        suspicion = self._build_suspicion(diagnosis, text, because, confidence, timed_out=True, blind_s=waited)
        return replace(suspicion, quiet_s={s.rank: s.quiet_s for s in overdue})

    def _check_stalled(self, seen: Sequence[ObservedRank], now: float) -> _Suspicion | None:
        """Detect ranks that have made no progress within the timeout of their phase."""
        alive = [s for s in seen if s.row.state != "T"]
        overdue = any(s.over for s in alive)
        may_mismatch = any(s.blocked and s.quiet_s >= _MISMATCH_LIMIT.seconds for s in alive)
        if not (overdue or may_mismatch) or len(alive) < len(seen):
            return None
        diagnosis = _diagnose(seen, self.meetings)
        culprits = diagnosis.culprits
        provable = diagnosis.certain and all(s.device_stalled or s.row.cpu < IDLE_CPU for s in culprits)
        limits = [s.limit for s in culprits]
        if provable and diagnosis.kind == "mismatched":
            limits.append(_MISMATCH_LIMIT)
        elif not overdue:
            return None
        # A certain deadlock gets the shortest timeout, since no rank can do its phase's work while blocked.
        patient = min if diagnosis.certain else max
        limit = patient(limits, key=lambda limit: limit.seconds)
        quiet = min(s.quiet_s for s in culprits)
        if quiet < limit.seconds:
            return self._check_slow(diagnosis, limit, len(seen))
        signs = find_second_signs(diagnosis, limit)
        computing = not signs and not any(s.blocked for s in culprits)
        if not signs:
            if not all(s.row.step for s in culprits) or quiet < _WEAK_EVIDENCE_FACTOR * limit.seconds:
                return None
            signs = [f"step {culprits[0].row.step} unchanged"]
        because = [
            (
                f"no progress for {quiet:.1f} s; the limit of this phase is {format_seconds(limit.seconds)} "
                f"({limit.source})"
            )
        ]
        if not all(s.recorded for s in seen):
            because.append("collectives are not recorded for this script: only step progress is known")
        confidence = confidence_of(diagnosis, seen, signs, provable=provable)
        work = self._signs_of_work(diagnosis, now)
        if computing:
            work.append(f"the CPU is busy, and no rank is waiting for {format_ranks(s.rank for s in culprits)}")
        waits = [] if provable or self._watchdog.patience_s is not None else self._signs_of_waiting(diagnosis, seen)
        text = summarize_stall(diagnosis, len(seen))
        because += signs
        if not provable:  # signs of life explain only why zrun waits
            because += work + waits
        return self._build_suspicion(
            diagnosis, text, because, confidence, busy=bool(work or waits), on_purpose=bool(waits)
        )

    def _signs_of_waiting(self, diagnosis: Diagnosis, seen: Sequence[ObservedRank]) -> list[str]:
        """A rank that polls while another waits in a collective cannot be told from one that sleeps by mistake."""
        free = [s.rank for s in diagnosis.culprits if not s.blocked]
        signs = [
            f"{format_ranks(ranks)} {text}"
            for how, text in ((Wait.LISTENS, "listens for connections"), (Wait.READS_STDIN, "reads standard input"))
            if (ranks := [rank for rank in free if self.waiting.get(rank) is how])
        ]
        if all(self.waiting.get(s.rank) is Wait.POLLS and not s.blocked for s in seen):
            signs.append("all ranks are polling, and none waits in a collective")
        return signs

    def _signs_of_work(self, diagnosis: Diagnosis, now: float) -> list[str]:
        """With an explicit patience, only heavy file I/O and the stack count."""
        signs = []
        suspects = [s for s in diagnosis.culprits if not s.device_stalled]
        if reading := [s.rank for s in suspects if now - self._ranks[s.rank].files_moved_at < _BUSY_S]:
            signs.append(f"{format_ranks_with(reading, 'is', 'are')} reading or writing files")
        if working := [s.rank for s in suspects if RowFlag.AT_WORK in s.row.flags]:
            who = format_ranks_with(working, "is", "are")
            signs.append(f"{who} saving, compiling or evaluating, according to the stack")
        active = [s.rank for s in diagnosis.free if now - self._ranks[s.rank].active_at < _BUSY_S]
        if active and self._watchdog.patience_s is None:
            who = format_ranks_with(active, "shows", "show")
            signs.append(f"{who} work (CPU, disk, network, output or a child process)")
        return signs

    def _check_slow(self, diagnosis: Diagnosis, limit: Limit, total: int) -> _Suspicion | None:
        """Report ranks that make progress but keep others waiting. Only the collective timeout ends such a wait."""
        culprits = diagnosis.culprits
        waited = min((s.quiet_s for s in diagnosis.waiting), default=0.0)
        in_steps = all(s.row.phase is Phase.STEP for s in [*culprits, *diagnosis.waiting])
        # A wait for an evaluation or a profile that has just ended says nothing about the step.
        waited_for_step = min(waited, *(s.row.phase_age_s for s in culprits))
        is_long = waited_for_step >= max(_SLOW_S, _SLOW_FACTOR * limit.seconds)
        if diagnosis.kind not in {"not-arrived", "behind"} or not in_steps or not is_long:
            return None
        late = format_ranks_with(
            (s.rank for s in culprits), "is making progress but has", "are making progress but have"
        )
        text = (
            f"{format_ranks(s.rank for s in diagnosis.waiting)} of {total} ranks have waited {waited:.1f} s in "
            f"{collective_of(diagnosis) or _MEETING}; {late} not arrived{format_details(culprits)}"
        )
        because = [
            f"{format_ranks(s.rank for s in culprits)} showed progress {min(s.quiet_s for s in culprits):.1f} s ago",
            "a slow rank is not treated as hung; only the collective timeout applies",
        ]
        return self._build_suspicion(Diagnosis("slow", culprits, diagnosis.waiting), text, because, LIKELY, busy=True)

    def _build_suspicion(
        self, diagnosis: Diagnosis, text: str, because: list[str], confidence: str = PROVED, **fields: object
    ) -> _Suspicion:
        """`fields` replace those of the event."""
        first = diagnosis.culprits[0]
        ranks = [s.rank for s in diagnosis.culprits]
        on_device = any(s.device_stalled and s.row.state != "T" for s in diagnosis.culprits)
        batch_is_evidence = not on_device and not (diagnosis.sides and diagnosis.ambiguous)
        if diagnosis.kind == "mismatched":
            because = [reason for reason in because if reason not in text]
        several_nodes = diagnosis.ambiguous and any(s.node != first.node for s in diagnosis.culprits)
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
            blind_s=min(s.quiet_s for s in [*diagnosis.culprits, *diagnosis.waiting]),
            confidence=confidence,
            ambiguous=diagnosis.ambiguous,
            on_device=on_device,
            timeout_s=self.collective.seconds,
            own_code=not self.session and any(not s.is_held for s in diagnosis.free),
            sides=list(diagnosis.sides),
        )
        quiet_s = {s.rank: s.quiet_s for s in diagnosis.culprits}
        return _Suspicion(structs.replace(event, **fields), frozenset(ranks), quiet_s)

    def _report(
        self, suspicion: _Suspicion | None, seen: Mapping[int, ObservedRank], now: float
    ) -> list[Suspected | Suspended]:
        events: list[Suspected | Suspended] = []
        if self._active is not None and self._has_progressed(self._active, seen):
            events.append(self._withdraw(now))
        before = self._active
        if suspicion is not None and (before is None or suspicion.sharper_than(before) or suspicion.changes(before)):
            self._active = suspicion
            self._reported_at = now
            events.append(suspicion.event)
        return events

    def _has_progressed(self, standing: _Suspicion, seen: Mapping[int, ObservedRank]) -> bool:
        """Return whether a suspect has progressed or been continued, or the wait after an early exit has ended."""
        if standing.event.kind == "early-exit":
            return any(not s.awaits_peers or s.quiet_s < EXIT_WINDOW_S for s in seen.values())
        suspects = [seen[rank] for rank in standing.quiet_s if rank in seen]
        if standing.event.kind in {"stopped", "node-frozen"}:
            return any(s.row.state != "T" for s in suspects)
        if standing.event.kind == "slow":
            return any(s.quiet_s < _SLOW_S for rank, s in seen.items() if rank not in standing.culprits)
        return any(s.quiet_s < standing.quiet_s[s.rank] and s.row.state != "T" for s in suspects)

    def _withdraw(self, now: float) -> Suspected:
        assert self._active is not None
        event = self._active.event
        self._active = None
        pause = event.blind_s + (now - self._reported_at)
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


def _in_same_collective(ranks: Sequence[ObservedRank], waiting: Sequence[ObservedRank]) -> list[ObservedRank]:
    """Go by the rows too, because a stop is reported before all ranks' positions in their groups are."""
    places = {s.place for s in waiting}
    entries = {(s.row.coll_op, s.row.coll_seq) for s in waiting}
    return [s for s in ranks if s.inside and (s.place in places or (s.row.coll_op, s.row.coll_seq) in entries)]


def _diagnose(seen: Sequence[ObservedRank], meetings: Mapping[int, MeetingPosition]) -> Diagnosis:
    diagnosis = diagnose_device_stall(seen) or diagnose_stall(seen)
    return narrow_suspects(consider_meetings(diagnosis, seen, meetings))
