"""Injects faults from outside the ranks: a corrupt checkpoint, a killed agent or coordinator, a preemption.

`zrun drill` tests a job's recovery with them. It follows the job through *traces*, in which the ranks record each step,
and a fault is due once any rank has completed the fault's step. `Drill.mark_fired` records each injection in the
folder `Drill.fired_dir`.

A process is killed only if it provably belongs to this drill.
"""

import os
import signal
import subprocess
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import psutil

from zrun.core.host import syscalls
from zrun.core.ipc.injected_faults import Drill
from zrun.core.lenient_json import read_json
from zrun.core.run_dir import RunFolder
from zrun.core.storage import reads
from zrun.drill.faults import ScheduledFault
from zrun.drill.traces import RunTrace
from zrun.formats.checkpoint.directory import scan

SUPERVISOR_FACTS: Final = "supervisor.json"
"""Written to the run directory by the supervisor: {coordinator: {pid}, agent: {pid}}."""


class ExternalInjector:
    """Injects the external faults into the drill's run. `launch_process` is the current `zrun launch` process.

    The drill calls `inject_due_fault` whenever it has read the traces. Each kind of fault has a function that tries to
    inject it, and returns details for the record, or None if it must be tried again later.
    """

    def __init__(self, drill: Drill, runs: Path, faults: Sequence[ScheduledFault], checkpoints: str) -> None:
        self._drill = drill
        self._runs_dir = runs
        """The folder that holds the run directories."""
        self._checkpoints = checkpoints
        """The name of the checkpoints' folder within a run directory."""

        self._pending_faults = [fault for fault in faults if fault.kind.is_external]
        """The external faults that have not been injected yet."""
        self._ending_faults = [fault for fault in self._pending_faults if fault.kind.name != "coordinator-kill"]
        """The faults that end an attempt. The ranks train on if only the coordinator is killed."""
        self._by_kind: Mapping[str, Callable[[ScheduledFault, RunTrace], dict[str, Any] | None]] = {
            "corrupt-checkpoint": self._corrupt,
            "node-loss": lambda _, traced: self._kill_program("agent", traced),
            "coordinator-kill": lambda _, traced: self._kill_program("coordinator", traced),
            "preempt": lambda _, __: self._preempt(),
        }

        self.launch_process: subprocess.Popen[bytes] | None = None
        self.preemption_count = 0

    def inject_due_fault(self, traced: RunTrace) -> None:
        """Inject at most one fault that is due."""
        completed_step = traced.done_by_any(traced.attempt)
        for fault in self._pending_faults:
            if completed_step < fault.step:
                continue
            details = self._by_kind[fault.kind.name](fault, traced)
            if details is not None:
                self._pending_faults.remove(fault)
                self._drill.mark_fired(
                    fault.number, attempt=traced.attempt, step=completed_step, rank=fault.rank, **details
                )
                return

    def has_restarted_after_faults(self, traced: RunTrace) -> bool:
        """Whether a new attempt has begun after each injected fault that ends an attempt."""
        injections = (read_json(self._drill.fired_dir / f"{fault.number}.json") for fault in self._ending_faults)
        # A fault that has not been injected has no record. It counts as one of attempt 0, so any attempt is later.
        return all(traced.attempt > int(injection.get("attempt", 0)) for injection in injections)

    def _kill_program(self, program: str, traced: RunTrace) -> dict[str, Any] | None:
        """Kill the job's "agent" or "coordinator". Return None if that process cannot be found yet."""
        run = find_run(self._runs_dir, traced.job)
        if run is None:
            return None

        facts = read_json(run.root / SUPERVISOR_FACTS).get(program) or {}
        pid = int(facts.get("pid") or 0)
        # Any path below `_runs_dir` marks the process as this drill's. It need not name this very run: if a tool has
        # launched the training, the process was started for the tool's run.
        return {"pid": pid} if pid and _kill_if_owned(pid, f"{self._runs_dir}/") else None

    def _preempt(self) -> dict[str, Any] | None:
        """Send SIGTERM to `zrun launch`, as a scheduler does at a preemption."""
        if self.launch_process is None or self.launch_process.poll() is not None:
            return None
        self.preemption_count += 1
        self.launch_process.send_signal(signal.SIGTERM)
        return {}

    def _corrupt(self, fault: ScheduledFault, traced: RunTrace) -> dict[str, Any] | None:
        """Corrupt the newest checkpoint once it reaches the fault's step, and kill a rank to force a resume."""
        run = find_run(self._runs_dir, traced.job)
        if run is None:
            return None

        folder = run.root / self._checkpoints
        newest = next((checkpoint for checkpoint in scan(folder) if checkpoint.state == "complete"), None)
        pid = traced.pids.get((traced.attempt, fault.rank or 0), 0)
        if newest is None or newest.step < fault.step or not pid:
            return None

        file = _flip_a_byte(folder / newest.path.name)
        # Each rank of this drill has the drill's settings in its environment, as this JSON text.
        if _kill_if_owned(pid, self._drill.to_json()):
            return {"checkpoint": newest.step, "file": str(file)}
        _flip_a_byte(folder / newest.path.name)  # undo: the rank had already exited
        return None


def find_run(runs: Path, job: str = "") -> RunFolder | None:
    """Return the run of `job` in a drill's `--run-dir`, or without `job` any run, if it exists yet."""
    folders = [path.parent for path in reads.glob(runs, f"{job or '*'}/spec.json")]
    return RunFolder(folders[0]) if folders else None


def _flip_a_byte(checkpoint: Path) -> Path:
    """Flip a bit in the last byte of the largest shard, which is tensor data."""
    path = max(reads.glob(checkpoint, "*.safetensors"), key=lambda file: file.stat().st_size)
    with path.open("r+b") as file:
        file.seek(-1, os.SEEK_END)
        last = file.read(1)[0]
        file.seek(-1, os.SEEK_END)
        file.write(bytes([last ^ 1]))
        os.fsync(file.fileno())
    return path


def _kill_if_owned(pid: int, belongs_to: str) -> bool:
    """SIGKILL the process if its command line or environment contains that text."""

    def is_target() -> bool:
        try:
            process = psutil.Process(pid)
            texts = [" ".join(process.cmdline()), *process.environ().values()]
        except psutil.Error:
            return False
        return any(belongs_to in text for text in texts)

    return syscalls.send_signal(pid, signal.SIGKILL, is_target)
