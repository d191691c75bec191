"""Generates whole jobs with pauses and hangs, and plays each in virtual time under zrun and under the bare launcher.

The coordinator, the job machine, the agent's measure of work and its positions in the collectives are the real ones.
The last rank is the one that stalls. The others wait for it.
"""

import math
import random
from dataclasses import dataclass, field, replace

from tests.support.coordinator.world import World
from tests.support.decisions.hangs import F

from zrun.agent.monitor.sampler import Totals
from zrun.agent.monitor.work import WorkMeter
from zrun.core.ipc.device_status import DevicePosition
from zrun.core.ipc.group_position import position_on_device, positions_in
from zrun.core.ipc.heartbeat import OP_CODE, Phase
from zrun.core.ipc.heartbeat_reader import CollectiveRecord
from zrun.core.ipc.rows import RankRow, pack_rows
from zrun.core.states import JobState
from zrun.decisions.transitions import TRAINING
from zrun.spec.job import Restart
from zrun.wire.report import CheckpointInfo, Doing, Protection, Wait

MINUTE = 60.0
NEVER = math.inf
STEP_S = 0.4
RAISED_TIMEOUT_S = 3720.0
SAVE_TIMEOUT_S = 1800.0
LONGEST_PLAYED_S = 600 * MINUTE
"""A hang that has lasted this long counts as never ended."""
TRAINING_GROUP = 1
OTHER_GROUP = 2
SAVE_GROUP = 3
_METERED_S = 50.0
"""What a stalled rank does stays the same, so the meter's answer after this long holds for the rest of the stall."""


@dataclass(frozen=True)
class Stall:
    """`kind` is idle, busy, requests, batch, kernel, locked or cycle. A hang lasts for NEVER."""

    kind: str
    step: int
    seconds: float
    line: str
    phase: Phase = Phase.STEP
    follows_save: bool = False
    """A restart resumes from that save, and so goes on with the next step."""
    returns: bool = True
    beside_save: bool = False
    """An asynchronous save waits for another rank's shard meanwhile."""
    suspended_after_s: float = NEVER
    suspended_s: float = 0.0


@dataclass(frozen=True)
class Script:
    loop: str
    ranks: int
    on_gpus: bool
    timeout_s: float | None
    """What the script passes to its process group."""
    has_tracker: bool
    epochs: int
    epoch_steps: int
    stalls: tuple[Stall, ...]

    @property
    def bare_timeout_s(self):
        return self.timeout_s or (600.0 if self.on_gpus else 1800.0)


@dataclass
class PlayedStall:
    stall: Stall
    attempt: int
    lasted_s: float
    """Without the time of a suspension."""
    was_ended: bool


@dataclass
class Outcome:
    state: JobState
    stalls: list[PlayedStall] = field(default_factory=list)
    has_proof: bool = False


def generate(seed):
    chance = random.Random(seed)
    loop = chance.choice(["plain", "trainer", "session"])
    ranks = chance.choice([1, 2, 3])
    timeout_s = chance.choice([1800.0, 7200.0] if loop == "trainer" else [None, None, 7200.0])
    epochs = chance.randint(4, 6)
    epoch_steps = chance.choice([100, 2000, 9000])
    script = Script(loop, ranks, chance.random() < 0.7, timeout_s, chance.random() < 0.5, epochs, epoch_steps, ())

    stalls = {}
    for number in range(chance.randint(0, 2)):
        stalls |= {pause.step: pause for pause in _generate_pauses(chance, script, number)}
    if not stalls or chance.random() < 0.4:
        hang = _generate_hang(chance, script)
        stalls[hang.step] = hang
    return replace(script, stalls=tuple(stalls[step] for step in sorted(stalls)))


def _generate_pauses(chance, script, number):
    """One line's pauses, once or in every epoch. Those of line 0 are at the epoch's save."""
    kind = chance.choice(["idle", "idle", "busy", "requests", "batch", *["kernel"] * _shows_kernels(script)])
    longest_s = chance.choice([100.0, 12 * MINUTE, 85 * MINUTE])
    if script.ranks > 1 and chance.random() < 0.9:
        longest_s = min(longest_s, 0.95 * script.bare_timeout_s)
    is_on_host = kind in {"idle", "busy", "requests"}
    phase = chance.choice([Phase.STEP, Phase.STEP, Phase.EVAL]) if is_on_host else Phase.STEP
    follows_save = number == 0 and is_on_host and chance.random() < 0.6
    beside_save = script.ranks > 1 and is_on_host and chance.random() < 0.3

    epochs = range(1, script.epochs + 1) if chance.random() < 0.7 else [chance.randint(1, script.epochs)]
    for epoch in epochs:
        step = epoch * script.epoch_steps - number * script.epoch_steps // 2
        seconds = chance.uniform(0.3, 1.0) * longest_s
        pause = Stall(kind, step, seconds, f"train.py:{10 + number}", phase, follows_save, beside_save=beside_save)
        yield _maybe_suspended(chance, pause)


def _generate_hang(chance, script):
    kinds = ["idle", "idle", "locked", *["kernel", "cycle"] * _shows_kernels(script)]
    step = chance.randrange(script.epochs) * script.epoch_steps + chance.choice([12, 37])
    if step > script.epoch_steps and chance.random() < 0.5:
        step -= step % script.epoch_steps - 2  # the second step after a resume
    beside_save = script.ranks > 1 and chance.random() < 0.15
    hang = Stall(chance.choice(kinds), step, NEVER, "train.py:30", returns=chance.random() < 0.6)
    return _maybe_suspended(chance, replace(hang, beside_save=beside_save))


def _shows_kernels(script):
    return script.on_gpus and script.ranks > 1


def _maybe_suspended(chance, stall):
    if chance.random() >= 0.2:
        return stall
    after_s = chance.uniform(1.0, min(stall.seconds, 25.0))
    return replace(stall, suspended_after_s=after_s, suspended_s=chance.choice([2 * MINUTE, 5 * MINUTE, 40 * MINUTE]))


def finishes_bare(script):
    """The bare launcher restarts nothing. Only torch's timeouts end a stall, and those run on during a suspension."""
    for stall in script.stalls:
        timeout_s = script.bare_timeout_s if script.ranks > 1 else NEVER
        if stall.seconds + stall.suspended_s >= min(timeout_s, SAVE_TIMEOUT_S if stall.beside_save else NEVER):
            return False
    return True


class Player:
    """Plays a script's ranks and their agent."""

    def __init__(self, script, folder):
        self.script = script
        self.world = World(folder, restart=Restart(), nproc_per_node=script.ranks)
        self.job = self.world.job.state
        self.outcome = Outcome(JobState.RUNNING)
        self.attempt = self.step = self.saved_step = self.resumed_step = self.collected = 0
        self.checkpoints = []

    def play(self):
        try:
            self.world.say()
            while self._start_attempt() and self._play_attempt():
                self._end_attempt()
        finally:
            self.world.file_writer.close()
        self.outcome.state = self.job.state
        self.outcome.has_proof = any(one.suspected and one.suspected.provable for one in self.job.incidents)
        return self.outcome

    # Attempts

    def _start_attempt(self):
        for _ in range(100):
            if self.job.has_ended:
                return False
            if self.job.attempt > self.attempt:
                self.attempt = self.job.attempt
                self.step = self.resumed_step = self.saved_step
                self.checkpoints = []
                self._pass(20.0)
                return True
            self._pass(10.0)
            self.world.say(doing=Doing.IDLE, attempt=self.attempt, seen=self.attempt, collected=self.collected)
            self.world.sweep.run()
        raise AssertionError(f"no attempt has started: {self.job.reason}")

    def _play_attempt(self):
        """Return whether zrun has ended the attempt."""
        script = self.script
        played = {one.stall for one in self.outcome.stalls}
        stalls = {stall.step: stall for stall in script.stalls if stall.returns or stall not in played}
        epoch_ends = range(script.epoch_steps, script.epochs * script.epoch_steps + 1, script.epoch_steps)
        for step in sorted(step for step in {*epoch_ends, *stalls} if step > self.resumed_step):
            stall = stalls.get(step)
            self._train_until(step)
            if stall is not None and stall.follows_save:
                self._save(step)
            if stall is not None and not self._play_stall(stall):
                return self.job.stage not in TRAINING
            if step in epoch_ends:
                self._save(step)
        rows = [self._row(rank, Phase.DONE, 0.0, F.FINISHED) for rank in range(script.ranks)]
        self._report(rows, doing=Doing.FINISHED)
        return False

    def _end_attempt(self):
        self.collected = len(self.job.incidents)
        self._pass(5.0)
        self._report([self._row(rank, Phase.STEP, 0.0) for rank in range(self.script.ranks)], sweeps=False)

    def _train_until(self, step):
        first = self.step
        for shown in sorted({*range(first + 1, min(first + 6, step)), step}):
            self._pass((shown - self.step) * STEP_S)
            self.step = shown
            if self.script.loop == "session" and shown - 2 > self.saved_step:
                self._save(shown - 2)
            self._report([self._row(rank, Phase.STEP, 0.01) for rank in range(self.script.ranks)])

    def _save(self, step):
        self.saved_step = step
        self.checkpoints = [CheckpointInfo(step, "", f"step-{step}", 1, 0.1)]

    # Stalls

    def _play_stall(self, stall):
        """Return whether the stall has ended by itself."""
        meter = WorkMeter(self._totals(stall, 0.0, 0.0))
        ran_s = suspended_s = metered_s = 0.0
        while self.job.stage in TRAINING and ran_s < min(stall.seconds, LONGEST_PLAYED_S):
            awaits_stacks = len(self.job.incidents) > self.collected
            tick_s = 1.0 if metered_s < _METERED_S or awaits_stacks else ran_s / 2
            due_s = max(0.01, self.world.job.machine.deadline() - self.world.cluster.clock.now())
            if ran_s + min(tick_s, due_s) >= stall.seconds:
                self._pass(stall.seconds - ran_s)
                ran_s = stall.seconds
                break
            gap_s = stall.suspended_s if ran_s >= stall.suspended_after_s and not suspended_s else 0.0
            if gap_s:
                self._suspend(gap_s)
                suspended_s = gap_s
                metered_s = 0.0
                tick_s = due_s = 1.0
            self._pass(min(tick_s, due_s), is_reported=not gap_s)
            ran_s += min(tick_s, due_s)
            if metered_s < _METERED_S:
                metered_s += tick_s
                meter.record(self._totals(stall, ran_s, suspended_s), disturbed=False, suspended_s=gap_s)
            self._report_stall(stall, meter, ran_s + suspended_s)

        has_gone_on = self.job.stage in TRAINING and ran_s >= stall.seconds
        lasted_s = NEVER if self.job.stage in TRAINING and not has_gone_on else ran_s
        self.outcome.stalls.append(PlayedStall(stall, self.attempt, lasted_s, self.job.stage not in TRAINING))
        if has_gone_on:
            self._report([self._row(rank, Phase.STEP, 0.01) for rank in range(self.script.ranks)])
        return has_gone_on

    def _totals(self, stall, ran_s, suspended_s):
        """Every 15 s, a tracker uses 0.3 s of CPU time and uploads 20 kB. A pool's requests have 8 kB/s."""
        bursts = int(ran_s // 15) * self.script.has_tracker
        sockets = {1: 20_000 * bursts, 2: int(8000 * ran_s) * (stall.kind == "requests")}
        return Totals(at=ran_s + suspended_s, cpu_s=0.3 * bursts + ran_s * (stall.kind == "busy"), sockets=sockets)

    def _report_stall(self, stall, meter, age_s):
        script = self.script
        last = script.ranks - 1
        waiting = F.DEVICE_STALLED | F.ACTIVE if script.on_gpus else F.IN_COLLECTIVE
        rows = [self._row(rank, stall.phase, age_s, waiting, cpu=float(script.on_gpus)) for rank in range(last)]
        flags = F.ACTIVE * meter.works | F.IN_LOADER * (stall.kind in {"locked", "batch"})
        if stall.kind in {"kernel", "cycle"}:
            flags = waiting
        rows.append(self._row(last, stall.phase, age_s, flags, cpu=float(bool(flags & F.ACTIVE))))

        evidence = {}
        if script.ranks > 1:
            evidence["standings"] = {
                str(rank): [position.pack() for position in self._positions(stall, rank)] for rank in range(last + 1)
            }
        if self.job.open_incident is not None and self.job.open_incident.attempt == self.attempt:
            self.collected = self.job.open_incident.number  # the agent has taken the stacks
            evidence["source_lines"] = {str(last): stall.line}
            # The stack of a rank that computes shows any of many functions.
            function = f"compute_{self.collected}" if stall.kind == "busy" else stall.kind
            evidence["source_calls"] = {str(last): f"library.{function}"}
            if stall.kind == "locked":
                evidence["waiting"] = {str(last): Wait.LOCKED}
        if meter.has_steady_traffic and not meter.works:
            evidence.setdefault("waiting", {str(last): Wait.TRAFFIC})
        self._report(rows, **evidence)

    def _positions(self, stall, rank):
        """DDP broadcasts in an attempt's second step, so the others then wait in another collective than usual."""
        script = self.script
        is_last = rank == script.ranks - 1
        op = "broadcast" if self.step == self.resumed_step + 2 else "all_reduce"
        collectives = [(TRAINING_GROUP, 9, "all_reduce", True), (OTHER_GROUP, 4, "all_reduce", True)]
        if stall.beside_save:
            collectives.append((SAVE_GROUP, 4, "gather", False) if is_last else (SAVE_GROUP, 3, "scatter", True))
        if not is_last:
            collectives.append((TRAINING_GROUP, 10, op, script.on_gpus))
        elif stall.kind == "cycle":
            collectives.append((OTHER_GROUP, 5, "all_reduce", True))

        records = []
        for number, (group, sequence, name, is_over) in enumerate(collectives, 1):
            record = CollectiveRecord(number, name, group, 64, 1.0, float(is_over), 1, sequence, group == SAVE_GROUP)
            records.append(replace(record, in_background=group == SAVE_GROUP))
        positions = positions_in(records, ())
        for group, host in list(positions.items()):
            if script.on_gpus and group != SAVE_GROUP:
                reached = DevicePosition(group, host.sequence, OP_CODE[host.op], 64, host.sequence)
                positions[group] = position_on_device(reached, records)
        return positions.values()

    # Time and reports

    def _pass(self, seconds, *, is_reported=True):
        """Let time pass. To be quick, leave out the agent's reports during it, which would have said nothing new."""
        self.world.now += seconds
        self.world.wall += seconds
        if is_reported:
            for node_entry in self.world.cluster.node_table.nodes.values():
                node_entry.reported_at_machine_time = self.world.cluster.clock.now()
            self.world.job.watchdog_state.heard_at = self.world.cluster.clock.now()

    def _suspend(self, seconds):
        """All processes stand still. Afterwards, the coordinator runs before the agent has reported again."""
        self._pass(seconds, is_reported=False)
        self.world.sweep.run()

    def _row(self, rank, phase, age_s, flags=0, *, cpu=0.0):
        flags = F(F.ALIVE | F.RECORDER | F.STEPPING | flags)
        collectives = 10 * (self.script.ranks > 1)
        return RankRow(
            rank, 1, self.step, phase, None, age_s, age_s, STEP_S, collectives, age_s, "all_reduce", cpu, "S", flags
        )

    def _report(self, rows, *, sweeps=True, **fields):
        script = self.script
        if script.ranks > 1:
            timeouts = (script.timeout_s or RAISED_TIMEOUT_S, script.bare_timeout_s)
            fields["group_timeouts"] = {
                str(TRAINING_GROUP): timeouts,
                str(OTHER_GROUP): timeouts,
                str(SAVE_GROUP): (RAISED_TIMEOUT_S, SAVE_TIMEOUT_S),
            }
            fields["collective_limit_s"] = script.bare_timeout_s
        self.world.receive()
        self.world.say(
            attempt=self.attempt,
            seen=self.attempt,
            rows=pack_rows(rows),
            resumed_step=self.resumed_step,
            checkpoints=self.checkpoints,
            collected=self.collected,
            session=script.loop == "session",
            protection=Protection(loop={"trainer": "framework"}.get(script.loop, script.loop)),
            **fields,
        )
        if sweeps:
            self.world.sweep.run()
            self.world.cluster.handle_commit(len(self.world.journal.entries))
