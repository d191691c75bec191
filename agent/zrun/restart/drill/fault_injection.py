"""Injects faults inside a rank for `zrun drill`, mostly between a step's backward pass and its update.

A *drill* tests a job's recovery by disturbing it on purpose. ZRUN_DRILL holds its plan, which gives each fault a kind,
a rank and a step. Without that variable, nothing here runs. Faults from outside a rank are in zrun.drill.
"""

import errno
import os
import signal
import time
from typing import Any, Final

import torch

from zrun.core.batches.batch_id import BatchId
from zrun.core.diagnosis.script_errors import calls_script
from zrun.core.hooks.patches import require
from zrun.core.hooks.table import BEFORE_STEP
from zrun.core.ipc.injected_faults import Drill, InjectedFault
from zrun.restart.drill import kill_points
from zrun.restart.drill.trace import Trace
from zrun.watch.rank.context import RankContext

EXIT_CODE: Final = 7
SLOW_STEPS: Final = 60
"""How many steps the fault `slow` lasts. It must exceed the 50 steps after which a straggler is reported."""
_SLOW_AT_LEAST_S: Final = 0.05
_OOM_BYTES: Final = 1 << 60
"""More bytes than any address space holds, so the allocation fails at once without using memory."""
_POISON: Final = "poison"
_DISK_FULL: Final = "disk-full"
_OUTAGE: Final = "outage"


def arm(rank: RankContext, text: str) -> None:
    """Start tracing and schedule this rank's faults. Raises OSError or ValueError if `text` is not a valid drill."""
    drill = Drill.from_json(text)
    rank.drill_tracer = trace = Trace(drill, rank)
    hooks = require("drill")
    hooks.on_step(BEFORE_STEP, trace.record_update)
    own_faults = [fault for fault in drill.faults if fault.rank == rank.rank]
    if not own_faults:
        return
    rank.fault_injector = faults = FaultInjector(rank, drill, own_faults)
    hooks.on_step(BEFORE_STEP, lambda _: faults.before_update(trace.step_offset), optional=False)
    if any(fault.kind == _DISK_FULL for fault in own_faults):
        kill_points.listen(faults.saving)


class FaultInjector:
    """Injects the faults of one rank in one attempt of a drill.

    Most faults wait for their step in `before_update`, and fire once in the whole drill. A poisoned batch raises in
    `before_read`, and a full disk in `saving`.
    """

    def __init__(self, rank: RankContext, drill: Drill, own_faults: list[InjectedFault]) -> None:
        self._rank = rank
        self._drill = drill
        self._waiting = [
            fault
            for fault in own_faults
            if fault.kind not in (_POISON, _DISK_FULL) and not drill.has_fired(fault.number)
        ]
        self._poisons = [fault for fault in own_faults if fault.kind == _POISON]
        self._disk_faults = [
            fault for fault in own_faults if fault.kind == _DISK_FULL and not drill.has_fired(fault.number)
        ]
        self._lasting_outages = [
            fault
            for fault in own_faults
            # A fault that has never fired gives 0, which must not match in attempt 1.
            if fault.kind == _OUTAGE and 0 < drill.fired_in_attempt(fault.number) == rank.attempt - 1
        ]
        """The storage outages that fired in the previous attempt. They fire again, as a real outage would last."""

        self._last_update_at = time.monotonic()
        self._last_update_step = 0
        self._step_duration_s = 0.0
        self._last_slow_step = 0
        self._slow_s = 0.0
        self._fault_of_save: InjectedFault | None = None
        """The full disk that the save under way is to meet when it writes."""

    def before_update(self, offset: int) -> None:
        """Inject a fault that is due. With several optimizers, only the first call of a step counts.

        `offset` turns the rank's step into the drill's, if the script has resumed but counts from 1 again.
        """
        step = self._step() + offset
        if step == self._last_update_step:
            return

        now = time.monotonic()
        self._step_duration_s = now - self._last_update_at
        self._last_update_at = now
        self._last_update_step = step

        if step <= self._last_slow_step:
            time.sleep(self._slow_s)
        for fault in self._lasting_outages:
            if step >= fault.step:
                self._inject(fault, step)
        for fault in self._waiting:
            if step >= fault.step and self._claim(fault, step):
                self._waiting.remove(fault)
                self._inject(fault, step)
                return

    @calls_script
    def before_read(self, step: int, batch: BatchId) -> None:
        """Raise ValueError for a poisoned batch, in every attempt."""
        for fault in self._poisons:
            if batch.ordinal == fault.step:  # for this kind of fault, `step` is the number of a batch
                self._claim(fault, step, batch=str(batch))
                raise ValueError(f"injected fault: batch {batch} cannot be read")

    def saving(self, point: str) -> None:
        """Fail the first save requested at or after the scheduled step, in the middle of a file.

        zrun's save calls this at named points: "copy" when it takes the state, and "write" while it writes a file.
        """
        if point == "copy" and self._disk_faults and self._completed() >= self._disk_faults[0].step:
            self._fault_of_save = self._disk_faults.pop(0)
        elif point == "write" and self._fault_of_save is not None:
            fault = self._fault_of_save
            self._fault_of_save = None
            if self._claim(fault, self._completed()):
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def _step(self) -> int:
        """Return the current step. Without a Session, the heartbeat shows 0 during the first one."""
        return max(1, self._rank.heartbeat.step()) if self._rank.heartbeat is not None else 0

    def _completed(self) -> int:
        return self._rank.heartbeat.completed_step() if self._rank.heartbeat is not None else 0

    def _claim(self, fault: InjectedFault, step: int, **where: Any) -> bool:
        """Record that the fault fires, and return whether this is its first time in the drill."""
        is_first = self._drill.mark_fired(
            fault.number, attempt=self._rank.attempt, step=step, rank=self._rank.rank, **where
        )
        if is_first:
            print(f"zrun: injected fault: {fault.kind} at step {step}", flush=True)
        return is_first

    @calls_script
    def _inject(self, fault: InjectedFault, step: int) -> None:
        match fault.kind:
            case "slow":
                self._last_slow_step = step + SLOW_STEPS - 1
                # Sleeping for the duration of a step makes this rank take twice as long.
                self._slow_s = max(_SLOW_AT_LEAST_S, self._step_duration_s)
                time.sleep(self._slow_s)

            case "kill":
                os.kill(os.getpid(), signal.SIGKILL)
            case "stop":
                os.kill(os.getpid(), signal.SIGSTOP)
            case "exit":
                os._exit(EXIT_CODE)

            case "raise":
                raise RuntimeError(f"injected fault: {fault.kind} on rank {fault.rank} at step {fault.step}")
            case "outage":
                raise OSError(errno.EIO, f"injected fault: {os.strerror(errno.EIO)}")

            case "hang":
                while True:
                    time.sleep(3600.0)
            case "spin":
                while True:
                    pass
            case "oom":  # a real error from the job's allocator
                torch.empty(_OOM_BYTES, dtype=torch.uint8, device="cuda" if torch.cuda.is_available() else "cpu")
