"""Remembers a rank's use of GPU memory in its completed steps, for the report of an error. It does not import torch."""

import re
from collections import deque
from typing import Final

from zrun.core import env
from zrun.core.diagnosis.measurements import Measurements
from zrun.core.ipc.heartbeat import GpuMemory
from zrun.watch.rank.context import RankContext

_WARM_UP_STEPS: Final = 2
"""Until then, the optimizer's state and the gradient buckets are still being allocated."""
_ENOUGH_STEPS: Final = 5
"""With fewer steps, the report says nothing about growth."""
_RECENT: Final = 4
"""The memory at rest is the least of this many readings, because a step may leave its batch and outputs behind."""
_ALLOCATOR_SETTINGS: Final = ("PYTORCH_ALLOC_CONF", "PYTORCH_CUDA_ALLOC_CONF", "PYTORCH_HIP_ALLOC_CONF")


class GpuMemoryHistory:
    """Keeps an early reading and the latest ones, which show whether memory has grown. GpuMemoryReader adds them."""

    def __init__(self, _rank: RankContext) -> None:
        self._first_step: int | None = None
        self._steps = 0
        self._early: GpuMemory | None = None
        self._recent: deque[int] = deque(maxlen=_RECENT)
        self._peak = 0

    def add(self, completed: int, memory: GpuMemory) -> None:
        """Take a reading from between two steps."""
        if self._first_step is None:
            self._first_step = completed
        self._steps = completed - self._first_step
        self._peak = max(self._peak, memory.peak)  # the script may call `reset_peak_memory_stats`
        if self._steps >= _WARM_UP_STEPS:
            self._early = self._early or memory
            self._recent.append(memory.allocated)

    def measurements(self) -> Measurements:
        measurements: Measurements = {}
        if any(re.search(r"expandable_segments\s*:\s*True", env.get(name)) for name in _ALLOCATOR_SETTINGS):
            measurements["expandable_segments"] = True
        if self._early is not None and self._steps >= _ENOUGH_STEPS:
            measurements["gpu_steps"] = {
                "early_resting": self._early.allocated,
                "early_peak": self._early.peak,
                "resting": min(tuple(self._recent)),
                "peak": self._peak,
            }
        return measurements
