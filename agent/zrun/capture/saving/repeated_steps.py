"""The second check of a resume: the steps after a state must go as they did in the attempt that took the state.

Each rank records `STEPS` steps after each state. One is too few, because the state holds the first step's batch. The
records are lines of a fixed length in a file of the attempt, and later ones overwrite earlier ones.
"""

import json
import math
import os
from contextlib import suppress
from pathlib import Path
from typing import Any, Final
from zlib import crc32

import torch

from zrun.capture.refusal import RefusalError
from zrun.core import env
from zrun.core.run_dir import RunFolder
from zrun.restart.verify.results import Agreed
from zrun.state.components import rng
from zrun.watch.objects import digests
from zrun.watch.objects.shards import local_of
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.reports import Reports, is_readable
from zrun.watch.steps.optimizers import is_capturing, optimizer_steps_of

STEPS: Final = 3
_LINE_BYTES: Final = 256
_LINES: Final = 16
"""For snapshots, and as many for checkpoints, which may be much older."""
_SAMPLED_PARAMETERS: Final = 16
_EXACT: Final = 1e-5
_ON_DEVICE: Final = 2e-2
"""Relative tolerances. Another machine or a nondeterministic kernel rounds differently."""
_MEANINGS: Final = {
    "generators": "random numbers",
    "rates": "learning rates",
    "loss": "another loss",
    "weights": "weights",
}


class RepeatedSteps:
    """Records and compares one rank's steps. While it records, the host never waits for the device."""

    def __init__(self, rank: RankContext) -> None:
        self._rank = rank
        self._reports = Reports(self._deliver)
        self._loss: torch.Tensor | None = None
        self._until = [0, 0]
        """The last step to record for a snapshot, and for a checkpoint."""
        self._written = [0, 0]
        self._file: int | None = None
        self._expected: dict[int, dict[str, Any]] = {}
        self._compared = 0
        self._tolerance = _EXACT

    def record_after(self, step: int, *, on_disk: bool) -> None:
        self._until[on_disk] = step + STEPS

    def expect_after(self, step: int, attempt: int) -> None:
        """Compare the next steps with those of `attempt`, as far as it has recorded them and this node sees that."""
        run = RunFolder(Path(env.get(env.RUN_DIR)))
        pattern = run.node_attempt("*", attempt).relative_to(run.root) / self._name
        for path in run.root.glob(str(pattern)):
            for line in path.read_bytes().replace(b"\0", b"").splitlines():
                with suppress(ValueError):  # cut off by the fault
                    record = json.loads(line)
                    if step < record["step"] <= step + STEPS:
                        self._expected[record["step"]] = record

    @property
    def _name(self) -> str:
        return f"rank-{self._rank.rank}.loop-steps"

    def _is_wanted(self, step: int) -> bool:
        return (step <= max(self._until) or step in self._expected) and not is_capturing()

    def backward(self, step: int, roots: Any) -> None:
        """Note the loss of a backward pass in `step`."""
        if self._is_wanted(step):
            root = roots[0] if isinstance(roots, (list, tuple)) and roots else roots
            is_loss = isinstance(root, torch.Tensor) and root.is_floating_point() and is_readable(root)
            self._loss = root.detach() if is_loss else None

    def step_done(self, step: int) -> None:
        """Call after the update. Raises RefusalError if the step differs from its record."""
        if self._is_wanted(step):
            self._reports.add(step, self._measure())
        self._loss = None
        if self._reports.is_pending and not is_capturing():
            self._reports.flush(wait=step in self._expected)

    def finish(self) -> None:
        """Write what is left."""
        self._reports.flush(wait=True)

    def _measure(self) -> dict[str, Any]:
        groups = [group for one in optimizer_steps_of(self._rank).stepping() for group in one.param_groups]
        parameters = [local_of(one.detach()) for group in groups for one in group["params"]]
        dense = [one for one in parameters[:: len(parameters) // _SAMPLED_PARAMETERS + 1] if digests.is_dense(one)]
        sums = [digests.sample_of(one).abs().float().sum() for one in dense if one.device == dense[0].device]
        if any(not one.is_cpu for one in dense):
            self._tolerance = _ON_DEVICE
        return {
            "generators": _digest(rng.capture()),
            "rates": sum(
                group.get("lr") or 0.0 if not torch.is_tensor(group.get("lr")) else group["lr"] for group in groups
            ),
            "loss": self._loss,
            "weights": torch.stack(sums).sum() if sums else None,
        }

    def _deliver(self, step: int, values: dict[str, Any]) -> None:
        if (expected := self._expected.pop(step, None)) is not None:
            self._compare(step, expected, values)
        line = json.dumps({"step": step, **values}).encode().ljust(_LINE_BYTES - 1) + b"\n"
        for on_disk in (False, True):
            if self._until[on_disk] - STEPS < step <= self._until[on_disk] or (not on_disk and step <= self._until[0]):
                self._write(line, on_disk * _LINES + self._written[on_disk] % _LINES)
                self._written[on_disk] += 1

    def _write(self, line: bytes, number: int) -> None:
        with suppress(OSError):  # a resume is then checked less
            if self._file is None:
                self._file = os.open(Path(env.get(env.ATTEMPT_DIR), self._name), os.O_WRONLY | os.O_CREAT, 0o600)
            os.pwrite(self._file, line, number * _LINE_BYTES)

    def _compare(self, step: int, expected: dict[str, Any], values: dict[str, Any]) -> None:
        for name, meaning in _MEANINGS.items():
            tolerance = {"generators": 0.0, "rates": _EXACT}.get(name, self._tolerance)
            if not _is_close(expected[name], values[name], tolerance):
                other = "" if name == "loss" else "other "
                raise RefusalError(f"step {step} has {other}{meaning} than before the restart")
        self._compared += 1
        if not self._expected and values["loss"] is not None:
            Agreed.DATA.report(self._rank)
        if not self._expected and self._rank.rank == 0:
            steps = f"{self._compared} repeated steps agree" if self._compared > 1 else "1 repeated step agrees"
            self._rank.say(f"the loop's resume is verified: its variables and {steps}")


def _is_close(one: float | None, other: float | None, tolerance: float) -> bool:
    if one is None or other is None:
        return one is other
    return math.isclose(one, other, rel_tol=tolerance) or not (math.isfinite(one) or math.isfinite(other))


def _digest(value: Any) -> int:
    if isinstance(value, dict):
        value = list(value.values())
    if isinstance(value, list):
        return crc32(repr([_digest(item) for item in value]).encode())
    return digests.checksum(value) if isinstance(value, torch.Tensor) else crc32(repr(value).encode())
