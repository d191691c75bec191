"""Interfaces of the components that observe a rank's steps.

The implementations import RankContext, so RankContext refers to them only through these protocols.
"""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Protocol

from zrun.core.batches.batch_id import BatchId

if TYPE_CHECKING:
    from zrun.watch.rank.parallelism import Parallelism


class TrainingProgress(Protocol):
    """Tells how many steps are complete, and what reports them. Implemented in steps/training.py."""

    step: int

    @property
    def uses_session(self) -> bool: ...

    @property
    def uses_framework(self) -> bool: ...

    def in_training_thread(self) -> bool: ...


class StepTracer(Protocol):
    """Records each step for `zrun drill`, which tests a job's recovery from faults. Implemented in trace.py."""

    def record_metrics(self, metrics: Mapping[str, Any]) -> None: ...

    def record_losses(self, step: int, losses: Mapping[str, float]) -> None: ...

    def record_step(self, step: int, batch: str | None, *, session: bool) -> None: ...

    def record_final_state(self, step: int, shards: Sequence[Any], values: Mapping[str, Any]) -> None: ...


class BatchObserver(Protocol):
    """Is called before a batch is read, and may raise. Implemented in fault_injection.py."""

    def before_read(self, step: int, batch: BatchId) -> None: ...


class StepProfiler(Protocol):
    """Measures step time and memory. Implemented in first_steps.py."""

    parallelism: "Parallelism | None"

    def record_step(self, step_s: float) -> None: ...


class DeviceProgress(Protocol):
    """Tracks the newest step that the accelerator has finished. Implemented in device_steps.py."""

    last_finished_step: int

    def locates_errors(self, step: int) -> bool:
        """Return whether a GPU error that is raised in this step must have been caused in it.

        That holds if the host waits for the device in this step, and the device has finished all earlier ones.
        """

    def begin_step(self, step: int) -> None: ...

    def end_step(self, step: int) -> None: ...
