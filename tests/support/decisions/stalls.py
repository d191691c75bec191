"""Plays a stall in virtual time, from the ranks' counters to the console's lines and the end of the attempt.

The agent's measure of work, the hang detector, the job machine, the status and the console are the real ones.
"""

import math
from dataclasses import dataclass, field

from msgspec.structs import replace
from tests.decisions.playbook import After, heard, running, spec_of, started
from tests.support.decisions.hangs import F

from zrun.agent.monitor.sampler import MainThread, Totals
from zrun.agent.monitor.work import WorkMeter
from zrun.cli.output.stall_lines import StallLines
from zrun.core.ipc.group_position import GroupPosition
from zrun.core.ipc.heartbeat import Phase
from zrun.core.ipc.rows import RankRow
from zrun.decisions.events import CheckpointCommitted, ProtectionReported
from zrun.decisions.hang.collective_timeout import collective_limit
from zrun.decisions.hang.detector import HangDetector
from zrun.decisions.transitions import TRAINING
from zrun.decisions.views.stall import stall_view
from zrun.spec.job import Watchdog
from zrun.wire.report import Protection, Wait

NEVER = math.inf
LINE = "train.py:7"
RAISED_TIMEOUT_S = 3720.0
ON_DEVICE = {"kernel", "queue", "link", "first-collective", "cycle"}
AT_CREATION = {"unconnected", "idle-absentee", "busy-absentee"}
WAITS = {
    "locked": Wait.LOCKED,
    "blocked": Wait.BLOCKED,
    "driver": Wait.UNINTERRUPTIBLE,
    "requests": Wait.TRAFFIC,
    "server": Wait.LISTENS,
    "child": Wait.CHILD,
    "joins": Wait.JOINS,
}


@dataclass
class Outcome:
    """Times count from the stall's beginning."""

    named_s: float = NEVER
    announced_s: float = NEVER
    ended_s: float = NEVER
    lines: list[str] = field(default_factory=list)
    incidents: int = 0


class StallingJob:
    """A job with steps of 0.4 s, whose ranks have a tracker. `loop` is plain, trainer or session.

    Trainer passes its `timeout_s` to the process group. The other loops leave it at NCCL's default.
    """

    def __init__(self, loop="plain", ranks=2, *, saves=True, timeout_s=None, watchdog=None):
        self.loop = loop
        self.ranks = ranks
        self.saves = saves
        self.bare_s = timeout_s or (1800.0 if loop == "trainer" else 600.0)
        self.torch_s = self.bare_s if loop == "trainer" else RAISED_TIMEOUT_S
        self.watchdog = watchdog or Watchdog()
        self.play = running(spec_of(watchdog=self.watchdog))
        self.job = self.play.job
        self.step = self.saved_step = 0
        self.line = LINE
        self.call = "library.call"
        self.loader_line = None
        self.group_arguments = {}
        self.detector = None
        self._begin_attempt()

    def train(self, seconds):
        """Take steps for this long. A Session has just taken a snapshot then, and the others saved halfway."""
        attempt = self.job.attempt
        if not self.job.latest_attempt.protection:
            kind = {"trainer": "framework"}.get(self.loop, self.loop)
            self.play.given(ProtectionReported(attempt, Protection(loop=kind)))
        first = self.step
        for step in (*range(first + 1, first + 7), first + round(seconds / 0.4)):
            self.step = step
            self._look([self._row(rank, Phase.STEP, 0.01) for rank in range(self.ranks)], {}, {})
        self.play.given(After(seconds), heard("a", "running", attempt, step=self.step - 1))
        if self.saves:
            self.saved_step = self.step - 1 if self.loop == "session" else (first + self.step) // 2
            self.play.given(CheckpointCommitted(attempt, self.saved_step, "", "saved", 1))
        return self

    def stall(self, kind, phase=Phase.STEP, lasts_s=4 * 3600.0, *, works_s=0.0, goes_on=True):
        """Let the last rank stall for `lasts_s`, or until zrun ends the attempt. It first computes for `works_s`."""
        outcome = Outcome()
        incidents = len(self.job.incidents)
        began_at = self.play.now
        console = StallLines()
        meter = WorkMeter(_totals(kind, 1.0, works_s))
        age_s = 1.0
        while age_s < lasts_s and self.job.stage in TRAINING:
            meter.record(_totals(kind, age_s, works_s), disturbed=False)
            self.detector.gpus_work = kind == "queue" or age_s < 6  # the last reading before the stall shows work
            self._look(*self._stalled_ranks(kind, phase, age_s, works=meter.works))
            view = stall_view(self.job, self.detector.pause, {self.ranks - 1: LINE, 0: LINE}, self.play.now, 0.0)
            if view is not None and (line := console.line_for(view, self.play.now, self.job.job)):
                outcome.lines.append(line)
                outcome.named_s = min(outcome.named_s, age_s)
                outcome.announced_s = NEVER if view["ends_in_s"] is None else age_s + view["ends_in_s"]
            tick_s = 1.0 if age_s < 5 else 5.0
            next_age_s = age_s + tick_s if age_s < max(65, works_s + 40) else 1.25 * age_s
            due_s = age_s + view["ends_in_s"] + 0.1 if view is not None and view["ends_in_s"] else NEVER
            self.play.given(After(max(0.001, min(next_age_s, lasts_s, due_s) - age_s)))
            age_s = 1.0 + self.play.now - began_at

        if not goes_on:
            return outcome
        if self.job.stage in TRAINING and self.job.latest_attempt.ended_at is None:
            self._look([self._row(rank, phase, 0.01) for rank in range(self.ranks)], {}, {})
        else:
            incident = self.job.incidents[-1]
            outcome.ended_s = incident.opened_at + incident.stood_s - began_at + 1.0
        outcome.incidents = len(self.job.incidents) - incidents
        return outcome

    def restart(self):
        """Follow an ended attempt with the next, which resumes from the newest save."""
        attempt = self.job.attempt
        collected = len(self.job.incidents)
        self.play.given(After(4.0), heard("a", "idle", attempt, collected=collected, step=self.step - 1), After(61.0))
        assert self.job.attempt == attempt + 1, self.job.reason
        self.play.given(heard("a", "running", attempt + 1), started(attempt + 1, self.saved_step))
        self.step = self.saved_step
        self._begin_attempt()
        return self

    def _begin_attempt(self):
        learned = self.detector.learned_timings() if self.detector else None
        self.detector = HangDetector(self.watchdog, self.job.attempt, learned)
        self.detector.uses_session = self.loop == "session"
        if self.ranks > 1:
            self.detector.collective_wait_limit = collective_limit(self.watchdog, self.bare_s)
            self.detector.group_timeouts = dict.fromkeys((1, 2), (self.torch_s, self.bare_s))
        self._resumed_step = self.step

    def _look(self, rows, positions, waits):
        self.detector.deliberate_waits = waits
        by_rank = {row.rank: row for row in rows}
        for event in self.detector.check_ranks(by_rank, self.play.now, {}, {}, self._resumed_step, {}, positions):
            where = None if event.on_device else self.line
            evidence = {"loader_line": self.loader_line, "group_arguments": self.group_arguments}
            self.play.given(replace(event, where=where, calls={event.ranks[0]: self.call}, **evidence))

    def _row(self, rank, phase, age_s, flags=0, *, collectives=10, cpu=0.0):
        step = 0 if phase is Phase.SETUP else self.step
        flags = F.ALIVE | F.RECORDER | flags | (F.STEPPING if step else 0)
        flags |= 0 if self.loop == "plain" else F.STOPS_AT_STEP
        collectives = collectives if self.ranks > 1 else 0
        return RankRow(rank, 1, step, phase, None, age_s, age_s, 0.4, collectives, age_s, "all_reduce", cpu, "S", flags)

    def _stalled_ranks(self, kind, phase, age_s, *, works):
        """Return the rows, the positions and the waits. The other ranks wait on their GPUs, while their hosts spin."""
        last = self.ranks - 1
        if kind in AT_CREATION:
            return self._ranks_at_creation(kind, age_s)
        spinning = F.DEVICE_STALLED | F.ACTIVE
        rows = [self._row(rank, phase, age_s, spinning, cpu=1.0) for rank in range(self.ranks)]
        sequence = 1 if kind == "first-collective" else 10
        positions = {rank: [_reached(1, sequence)] for rank in range(self.ranks)}
        if kind == "cycle":
            positions = {rank: [_reached(2, 4), _reached(1, 10)] for rank in range(last)}
            positions[last] = [_reached(1, 9), _reached(2, 5)]
        elif kind not in {"link", "first-collective"}:
            positions[last] = [_reached(1, 9)]
        if kind not in ON_DEVICE:
            flags = (F.ACTIVE if works else 0) | (F.IN_LOADER if kind in {"locked", "batch"} else 0)
            # The tracker's burst shows in the CPU use of a single report.
            cpu = 1.0 if kind == "busy" else 0.3 * (int(age_s) % 15 == 0)
            rows[last] = self._row(last, phase, age_s, flags, collectives=9, cpu=cpu)
        return rows, positions if self.ranks > 1 else {}, {last: WAITS[kind]} if kind in WAITS and age_s > 3 else {}

    def _ranks_at_creation(self, kind, age_s):
        """The ranks spin in `init_process_group`, which their agent sees after 40 s. The last one may be absent."""
        rows = [self._row(rank, Phase.SETUP, age_s, F.ACTIVE, collectives=0, cpu=1.0) for rank in range(self.ranks)]
        if kind == "idle-absentee":
            rows[-1] = self._row(self.ranks - 1, Phase.SETUP, age_s, collectives=0)
        joining = range(self.ranks if kind == "unconnected" else self.ranks - 1)
        return rows, {}, dict.fromkeys(joining, Wait.JOINS) if age_s > 40 else {}


def _reached(group, sequence):
    return GroupPosition(group, sequence, "all_reduce", 64, False, on_device=True, same_op_from_sequence=1)


def _totals(kind, age_s, works_s):
    """Every 15 s, the tracker uses 0.3 s of CPU time, reads 400 kB from /proc, and uploads 20 kB."""
    samples = int(age_s // 15)
    sockets = {1: 20_000 * samples}
    return Totals(
        at=age_s,
        cpu_s=0.3 * samples + (age_s if kind == "busy" else min(age_s, works_s)),
        file_bytes=400_000 * samples,
        sockets=sockets,
        main_threads={1: MainThread(int(age_s // 10) if kind == "printing" else 0, 0, sockets)},
    )
