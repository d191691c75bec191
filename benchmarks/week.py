"""Simulated weeks of three large jobs on Slurm, with and without zrun. fault_trace.py runs this.

Each day has one time limit and at most one fault, at a random moment. A job has no spare, and the time in the queue is
left out. zrun's side is played step by step, and torchrun's is an expected value.
"""

import math
import random
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cache
from typing import Final

from benchmarks.schedules import RANKS_PER_NODE, Attempt, Copies, Workload

from zrun.cli.launcher.allocation import NODE_WAIT_S
from zrun.core.ids import JobId
from zrun.core.states import FaultClass
from zrun.decisions import events
from zrun.decisions.final_save import WRITER_START_S, SaveTimes
from zrun.decisions.hang import timeouts
from zrun.decisions.hang.deadline import find_deadline
from zrun.decisions.hang.patience import NCCL_TIMEOUT_S
from zrun.decisions.hang.stall import Stall
from zrun.decisions.hang.stall_terms import Activity
from zrun.decisions.job.machine import JobMachine
from zrun.decisions.job.state import Incident
from zrun.launch.supervisor import lost_nodes
from zrun.spec.job import JobSpec, spec_to_dict
from zrun.wire.report import Doing, Protection

DAY_S: Final = 86400.0
FAULTS: Final = ("crash", "hang", "crash", "node", "crash", "hang", "notice")
"""Those of one week."""
STEP_S: Final = 10.0
COPY_S_PER_GB: Final = 0.0475
"""Of one rank: the middle of 35 to 60 ms."""
STORAGE_BYTES_PER_S: Final = 5e9
WRITER_BYTES_PER_S: Final = 1e9
NOTICE_S: Final = 30.0
SLURMD_TIMEOUT_S: Final = 300.0
"""Slurm's default time to notice a lost node."""
UNPIN_BYTES_PER_S: Final = 243e9 / 26
"""Of a node whose ranks exit: https://github.com/sgl-project/sglang/pull/32829"""
FAULTS_PER_NODE_DAY: Final = 582 / (400 * 349)
"""The outages, servers and days of the trace that fault_trace.py replays."""
TRAINER_SAVE_STEPS: Final = 500
TRAINER_TIMEOUT_S: Final = 1800.0
"""The default of `ddp_timeout`."""
ASYNC_INTERVAL_S: Final = 600.0
ASYNC_TIMEOUT_S: Final = 100.0
"""No rank of that loop waits for a save, so its collective timeout can be short."""
_SPEC: Final = JobSpec("week", ["train.py"], nproc_per_node=8)


@dataclass(frozen=True)
class Model:
    """A warm start has standbys, a page cache and a snapshot. A cold one reads the base model and a checkpoint."""

    name: str
    nodes: int
    state_bytes: float
    warm_s: float
    cold_s: float
    copy_s_per_gb: float = COPY_S_PER_GB

    @property
    def write_s(self) -> float:
        return self.state_bytes / STORAGE_BYTES_PER_S

    @property
    def node_bytes(self) -> float:
        return self.state_bytes / self.nodes

    @property
    def copy_s(self) -> float:
        return self.copy_s_per_gb * self.node_bytes / RANKS_PER_NODE / 1e9


@dataclass(frozen=True)
class Script:
    """How a script saves, and its collective timeout."""

    interval_s: float
    pause_s: float
    timeout_s: float
    background_s: float = 0.0
    """A save can be loaded this long after its pause."""
    saves_at_limit: bool = False


MODELS: Final = (
    Model("8B", 1, 112e9, warm_s=60, cold_s=120),
    Model("27B", 8, 378e9, warm_s=150, cold_s=360),
    Model("70B", 64, 980e9, warm_s=210, cold_s=680),
)


class Days:
    """Runs a Trainer script under zrun. A day is a cold start, perhaps a fault and a restart, and a final save.

    `lost_s` has all the time that has left no step, by cause. `worst_s` is as for an Attempt.
    """

    def __init__(self, model: Model, script: Script, faults: Sequence[str | None]) -> None:
        self.lost_s: Counter[str] = Counter()
        self.worst_s: Counter[str] = Counter()
        self._model = model
        self._timeout_s = script.timeout_s
        save_steps = round(script.interval_s / STEP_S)
        self._workload = Workload(
            model.nodes, model.node_bytes, STEP_S, model.copy_s, model.write_s, save_steps, script.pause_s
        )
        self._copies = Copies()
        self._now = 0.0
        self._hangs: list[Incident] = []
        """Those of this week's job. Each one that zrun has ended lengthens its wait for the next."""

        moments = random.Random(0)
        for day, fault in enumerate(faults, 1):
            if day % 7 == 1:
                self._hangs = []
            self._wait("time limit: start", model.cold_s)
            if fault:
                self._recover(fault, self._train(moments.uniform(0, 0.95 * DAY_S)))
            self._stop(self._train(day * DAY_S - self._now))
        self.lost_share = 1 - self._copies.on_disk * STEP_S / self._now

    def _wait(self, cause: str, seconds: float) -> None:
        self.lost_s[cause] += seconds
        self._now += seconds

    def _train(self, seconds: float) -> Attempt:
        attempt = Attempt(self._workload, self._copies)
        attempt.train(seconds)
        self._now += attempt.now
        self.lost_s.update(attempt.paused_s)
        self.worst_s |= attempt.worst_s
        # However the attempt ends, its ranks hold their GPUs until the driver has unpinned both snapshots.
        self._wait("unpinning", 2 * self._model.node_bytes / UNPIN_BYTES_PER_S)
        return attempt

    def _stop(self, attempt: Attempt) -> None:
        """zrun's checkpoint and Trainer's extra save share the storage."""
        self._wait("time limit: zrun's save", attempt.write_left_s() + self._workload.write_s)
        self._wait("time limit: Trainer's extra save", self._workload.own_save_s)
        self._copies = Copies(attempt.step)

    def _recover(self, fault: str, attempt: Attempt) -> None:
        start_s = self._model.cold_s
        if fault == "node":
            self._wait("fault: until the requeue", self._requeue_s())
            self._copies = Copies(self._copies.after_node_loss())
        elif fault == "notice":
            self._wait("fault: until the requeue", NOTICE_S)
            self._copies = Copies(self._step_after_notice(attempt))
        else:
            if fault == "hang":
                self._wait("fault: patience", self._hang_s(attempt))
            attempt.lose_ranks()
            start_s = self._model.warm_s

        self._wait("fault: start", start_s)
        self.lost_s["fault: repeated steps"] += (attempt.step - self._copies.after_crash()) * STEP_S

    def _requeue_s(self) -> float:
        """The other nodes write their parts, and the neighbour then writes the lost node's."""
        workload = self._workload
        if workload.nodes == 1:
            return SLURMD_TIMEOUT_S
        write_s = workload.write_s * (1 - 1 / workload.nodes) + workload.node_bytes / WRITER_BYTES_PER_S
        lease_s = _SPEC.restart.lease_s
        given_up_s = min(lease_s + NODE_WAIT_S, SLURMD_TIMEOUT_S + lost_nodes.POLL_S / 2)
        return max(given_up_s, lease_s + WRITER_START_S + write_s)

    def _step_after_notice(self, attempt: Attempt) -> int:
        workload = self._workload
        times = SaveTimes(STEP_S, workload.copy_s + workload.write_s, workload.write_s)
        if times.fits(NOTICE_S):
            return attempt.step
        if times.calls_for_snapshot(NOTICE_S) and WRITER_START_S + workload.write_s <= NOTICE_S:
            return self._copies.after_crash()
        return self._copies.on_disk

    def _hang_s(self, attempt: Attempt) -> float:
        """Return how long the watchdog waits for a collective in which all ranks have stalled."""
        machine = JobMachine(JobId("week-000000"))
        started_at = self._model.cold_s
        machine.handle(events.Submitted(machine.job.job, spec_to_dict(_SPEC), "/run"), 1, 0)
        machine.handle(events.NodeHeard("node", "boot", Doing.IDLE, 0, 0), 2, 0)
        machine.handle(events.AttemptStarted(1, 1, 0), 3, started_at)
        machine.handle(events.ProtectionReported(1, Protection(saver="zrun", loop="framework")), 4, started_at)

        blind_s = timeouts.FACTOR * STEP_S
        suspicion = events.Suspected(
            1,
            [0],
            "stalled-in-collective",
            False,
            "all ranks wait",
            [],
            step=attempt.step + 1,
            blind_s=blind_s,
            timeout_s=self._timeout_s,
            snapshot_step=self._copies.after_crash(),
        )
        began_at = started_at + attempt.step * STEP_S
        stall = Stall(
            Activity.STUCK,
            began_at=began_at,
            idle_since=began_at,
            patience_from=began_at + blind_s,
            awaited_since=began_at,
            bare_timeout_s=self._timeout_s,
            timeout_s=self._timeout_s,
            torch_timeout_s=self._timeout_s,
        )
        machine.job.incidents = list(self._hangs)
        seconds = find_deadline(machine.job, suspicion, stall) - began_at
        self._hangs.append(Incident(0, -1, FaultClass.HANG, 0.0, "", suspected=suspicion, stood_s=seconds))
        return seconds


@cache
def play(model: Model, script: Script, faults: tuple[str | None, ...]) -> Days:
    return Days(model, script, faults)


def lost_under_zrun(model: Model, script: Script, faults_per_day: float, weeks: int) -> float:
    """Each day starts from a checkpoint in a new allocation, so days with and without a fault can be averaged."""
    faulty = play(model, script, FAULTS * weeks)
    healthy = play(model, script, (None,) * len(FAULTS) * weeks)
    return faults_per_day * faulty.lost_share + (1 - faults_per_day) * healthy.lost_share


def lost_under_torchrun(model: Model, script: Script, faults_per_day: float) -> float:
    """The script resumes from its newest checkpoint. It starts as fast as zrun's standbys, and pays for no pinning."""
    in_place_s = model.warm_s + model.write_s  # it reads the checkpoint
    down_s = {
        "crash": in_place_s,
        "hang": script.timeout_s + in_place_s,
        "node": SLURMD_TIMEOUT_S + model.cold_s,
        "notice": NOTICE_S + model.cold_s,
    }
    period_s = script.interval_s + script.pause_s
    unsaved_s = period_s / 2 + script.background_s
    fault_s = unsaved_s + sum(down_s[fault] for fault in FAULTS) / len(FAULTS)

    write_left_s = script.background_s / period_s * script.background_s / 2
    last_save_s = write_left_s + script.pause_s + script.background_s
    time_limit_s = model.cold_s + (last_save_s if script.saves_at_limit else unsaved_s)
    return 1 - (1 - (faults_per_day * fault_s + time_limit_s) / DAY_S) * (1 - script.pause_s / period_s)


def tuned_for_zrun(model: Model) -> Script:
    """The settings of docs/guides/sharded-job.md."""
    return Script(DAY_S, model.write_s, TRAINER_TIMEOUT_S)


def compare(model: Model, faults_per_day: float, weeks: int) -> dict[str, float]:
    """Return the share of the time that each script loses under each launcher."""
    sharded = Script(TRAINER_SAVE_STEPS * STEP_S, model.write_s, TRAINER_TIMEOUT_S)
    gathered = replace(sharded, pause_s=model.state_bytes / WRITER_BYTES_PER_S)
    best_interval_s = math.sqrt(2 * model.write_s * DAY_S / faults_per_day)  # Young's formula
    tuned = Script(best_interval_s, model.write_s, NCCL_TIMEOUT_S, saves_at_limit=True)
    asynchronous = Script(
        ASYNC_INTERVAL_S, model.copy_s, ASYNC_TIMEOUT_S, background_s=model.write_s, saves_at_limit=True
    )
    return {
        "Trainer, default saves, gathered: torchrun": lost_under_torchrun(model, gathered, faults_per_day),
        "Trainer, default saves, gathered: zrun": lost_under_zrun(model, gathered, faults_per_day, weeks),
        "Trainer, default saves, sharded: torchrun": lost_under_torchrun(model, sharded, faults_per_day),
        "Trainer, default saves, sharded: zrun": lost_under_zrun(model, sharded, faults_per_day, weeks),
        "Trainer, tuned saves: torchrun": lost_under_torchrun(model, tuned, faults_per_day),
        "Trainer, tuned saves: zrun": lost_under_zrun(model, tuned_for_zrun(model), faults_per_day, weeks),
        "A loop with asynchronous DCP: torchrun": lost_under_torchrun(model, asynchronous, faults_per_day),
    }


def print_weeks(weeks: int, copy_s_per_gb: float) -> None:
    print(f"The mean of {weeks} weeks, with this mix of faults: {', '.join(FAULTS)}")
    for model in MODELS:
        print_model(replace(model, copy_s_per_gb=copy_s_per_gb), weeks)


def print_model(model: Model, weeks: int) -> None:
    faults_per_day = model.nodes * FAULTS_PER_NODE_DAY
    print(f"\n{model.name}: {model.state_bytes / 1e9:.0f} GB, nodes: {model.nodes}")
    print(f"  time lost with a fault every day, and every {1 / faults_per_day:.1f} days:")
    with_rare_faults = compare(model, faults_per_day, weeks)
    for name, share in compare(model, 1.0, weeks).items():
        print(f"    {share:6.1%}  {with_rare_faults[name]:6.1%}  {name}")

    faults = FAULTS * weeks
    days = play(model, tuned_for_zrun(model), faults)
    print("  minutes that zrun loses on a day with a fault, with tuned saves:")
    for cause, seconds in (+days.lost_s).most_common():
        print(f"    {seconds / len(faults) / 60:5.1f}  {cause}")
    worst = ", ".join(f"{fault} {seconds / 60:.1f}" for fault, seconds in days.worst_s.items())
    print(f"  minutes of steps lost at worst: {worst}", flush=True)
