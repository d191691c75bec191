"""Simulated weeks of three large Trainer jobs on Slurm, with one fault and one time limit a day. See fault_trace.py.

A job has no spare, and the time in the queue is left out. Each fault comes at a random moment of the day's training.
"""

import math
import random
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

from benchmarks.schedules import Attempt, Copies, Workload

from zrun.cli.launcher.allocation import NODE_WAIT_S
from zrun.core.ids import JobId
from zrun.decisions import events
from zrun.decisions.final_save import WRITER_START_S, SaveTimes
from zrun.decisions.hang import timeouts
from zrun.decisions.hang.patience import NCCL_TIMEOUT_S, idle_patience_s
from zrun.decisions.job.machine import JobMachine
from zrun.decisions.policy import CURRENT_POLICY
from zrun.launch.supervisor import lost_nodes
from zrun.spec.job import JobSpec, spec_to_dict
from zrun.wire.report import Doing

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
TRAINER_SAVE_STEPS: Final = 500
_SPEC: Final = JobSpec("week", ["train.py"], nproc_per_node=8)


@dataclass(frozen=True)
class Model:
    """A warm start has standbys, a page cache and a snapshot. A cold one reads the base model and a checkpoint."""

    name: str
    nodes: int
    state_bytes: float
    warm_s: float
    cold_s: float

    @property
    def write_s(self) -> float:
        return self.state_bytes / STORAGE_BYTES_PER_S

    def workloads(self, copy_s_per_gb: float = COPY_S_PER_GB) -> dict[str, Workload]:
        """Return the job under each setting of Trainer's own saves."""
        node_bytes = self.state_bytes / self.nodes
        copy_s = copy_s_per_gb * node_bytes / 8 / 1e9
        daily = Workload(self.nodes, node_bytes, STEP_S, copy_s, self.write_s, round(DAY_S / STEP_S), self.write_s)
        sharded = replace(daily, own_save_steps=TRAINER_SAVE_STEPS)
        gathered = replace(sharded, own_save_s=self.state_bytes / WRITER_BYTES_PER_S)
        return {"the guide's settings": daily, "every 500 steps, sharded": sharded, "every 500, gathered": gathered}


MODELS: Final = (
    Model("8B", 1, 112e9, warm_s=60, cold_s=120),
    Model("27B", 8, 378e9, warm_s=150, cold_s=360),
    Model("70B", 64, 980e9, warm_s=210, cold_s=680),
)


class Days:
    """Runs one job day by day. A day is a cold start, an attempt, a fault, another attempt and a final save.

    `lost_s` has all the time that has left no step, by cause. `worst_s` is as for an Attempt.
    """

    def __init__(self, model: Model, workload: Workload, faults: Sequence[str]) -> None:
        self.lost_s: Counter[str] = Counter()
        self.worst_s: Counter[str] = Counter()
        self._model = model
        self._workload = workload
        self._copies = Copies()
        self._now = 0.0

        moments = random.Random(0)
        for day, fault in enumerate(faults, 1):
            self._wait("time limit: start", model.cold_s)
            self._recover(fault, self._train(moments.uniform(0, 0.95 * DAY_S)))
            self._stop(self._train(day * DAY_S - self._now))
        self.goodput = self._copies.on_disk * STEP_S / self._now

    def _wait(self, cause: str, seconds: float) -> None:
        self.lost_s[cause] += seconds
        self._now += seconds

    def _train(self, seconds: float) -> Attempt:
        attempt = Attempt(self._workload, self._copies)
        attempt.train(seconds)
        self._now += attempt.now
        self.lost_s.update(attempt.paused_s)
        self.worst_s |= attempt.worst_s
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
        machine.handle(events.Submitted(machine.job.job, spec_to_dict(_SPEC), "/run", policy=CURRENT_POLICY), 1, 0)
        machine.handle(events.NodeHeard("node", "boot", Doing.IDLE, 0, 0), 2, 0)
        machine.handle(events.AttemptStarted(1, 1, 0), 3, started_at)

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
            timeout_s=NCCL_TIMEOUT_S,
            snapshot_step=self._copies.after_crash(),
        )
        patience_s = idle_patience_s(machine.job, suspicion, started_at + attempt.step * STEP_S + blind_s)
        return min(blind_s + patience_s, NCCL_TIMEOUT_S)


def best_interval_s(model: Model) -> float:
    """Young's formula, for one fault a day."""
    return math.sqrt(2 * model.write_s * DAY_S)


def torchrun_goodput(model: Model, faults: Sequence[str]) -> float:
    """Return the expected value for sharded saves at the best interval and at the time limit."""
    in_place_s = model.warm_s + model.write_s  # it reads the checkpoint
    down_s = {
        "crash": in_place_s,
        "hang": NCCL_TIMEOUT_S + in_place_s,
        "node": SLURMD_TIMEOUT_S + model.cold_s,
        "notice": NOTICE_S + model.cold_s,
    }
    period_s = best_interval_s(model) + model.write_s
    fault_s = period_s / 2 + sum(down_s[fault] for fault in faults) / len(faults)
    time_limit_s = model.write_s + model.cold_s
    return (1 - (fault_s + time_limit_s) / DAY_S) * (1 - model.write_s / period_s)


def print_weeks(weeks: int, copy_s_per_gb: float) -> None:
    faults = FAULTS * weeks
    print(f"The mean of {weeks} weeks with these faults: {', '.join(FAULTS)}")
    for model in MODELS:
        print(f"\n{model.name}: {model.state_bytes / 1e9:.0f} GB, nodes: {model.nodes}")
        print(f"  {torchrun_goodput(model, faults):.2%}  torchrun, saves every {best_interval_s(model) / 60:.0f} min")
        workloads = model.workloads(copy_s_per_gb)
        results = {name: Days(model, workload, faults) for name, workload in workloads.items()}
        for name, days in results.items():
            worst = ", ".join(f"{fault} {seconds / 60:.1f}" for fault, seconds in days.worst_s.items())
            print(f"  {days.goodput:.2%}  zrun, {name}; minutes of steps lost at worst: {worst}")

        name, workload = next(iter(workloads.items()))
        print(f"  minutes a day, with {name}:")
        for cause, seconds in (+results[name].lost_s).most_common():
            print(f"    {seconds / len(faults) / 60:5.1f}  {cause}")
        for fault in dict.fromkeys(FAULTS):
            goodput = Days(model, workload, [fault] * len(faults)).goodput
            print(f"  if every fault is a {fault}: {goodput:.2%}, torchrun {torchrun_goodput(model, [fault]):.2%}")
