"""Measures the time and peak memory of an attempt's first steps, for comparison with `zrun plan`'s estimate."""

from statistics import median
from typing import Any

import torch

from zrun.core.errors import message_of
from zrun.core.host.procfs import PROC, read_number
from zrun.core.ipc.events import RankEventKind
from zrun.core.ipc.first_steps import STEPS
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.parallelism import Parallelism, inspect_optimizers
from zrun.watch.steps.optimizers import optimizer_steps_of


class FirstSteps:
    """Collects the durations of the first steps, then sends one report and removes itself from the rank.

    Create it after importing torch and before running the script, which gives the memory baseline.
    """

    def __init__(self, rank: RankContext) -> None:
        self._rank = rank
        self._optimizers = optimizer_steps_of(rank)
        self._baseline_bytes = _resident("VmRSS:")
        self._durations: list[float] = []
        self.parallelism: Parallelism | None = None
        """Set by Session from the model. Otherwise it is inferred from the optimizers."""

    def record_step(self, step_s: float) -> None:
        self._durations.append(step_s)
        if len(self._durations) < STEPS:
            return
        self._rank.first_steps = None
        try:
            self._report()
        except Exception as error:  # an unusual model or optimizer must not end training
            self._rank.warn(f"the first {STEPS} steps were not measured: {type(error).__name__}: {message_of(error)}")

    def _report(self) -> None:
        parallelism = self.parallelism or inspect_optimizers(
            self._optimizers.once_per_step_optimizers(), self._rank.world_size
        )
        kind, peak = self._peak()
        dtypes = {
            str(parameter.dtype)
            for parameters in self._optimizers.parameters_per_optimizer()
            for parameter in parameters
        }
        facts: dict[str, Any] = {
            "steps": STEPS,
            "step_s": median(self._durations[1:]),  # the first step includes one-time work, such as compilation
            "peak_bytes": peak,
            "memory": kind,
            "rank": self._rank.rank,
            "world": self._rank.world_size,
            "params": parallelism.params,
            "trainable": parallelism.trainable,
            "strategy": parallelism.strategy,
            "shard_group": parallelism.shard_group,
            "dtype": dtypes.pop().removeprefix("torch.") if len(dtypes) == 1 else None,
        }
        self._rank.note(RankEventKind.MEASURED, **facts)

    def _peak(self) -> tuple[str, int]:
        """Return the kind of memory that the rank trains in, and its peak use in bytes."""
        if torch.cuda.is_available() and torch.cuda.is_initialized():  # type: ignore[no-untyped-call]  # torch's
            return "cuda", torch.cuda.max_memory_allocated()
        # VmHWM is the peak of the resident memory, VmRSS.
        return "process", max(0, _resident("VmHWM:") - self._baseline_bytes)


def _resident(name: str) -> int:
    """Return a field of /proc/self/status in bytes, or 0 if it is missing."""
    return read_number(PROC / "self/status", name) << 10  # from KiB
