"""Measures how long a GPU stands idle during a read. A read that overlaps queued kernels costs nothing.

ReadTimer (reads.py) calls `begin` and `end` around each read from a DataLoader. The idle time goes to the rank's
TimeKeeper, which divides the training time into `Part`s, such as waiting for data or for the start of workers.
"""

from collections.abc import Callable
from typing import Any, Final

import torch

from zrun.core import env
from zrun.core.diagnosis.device_errors import device_error_code
from zrun.core.hooks.patches import is_on
from zrun.core.ipc.time_account import Part
from zrun.core.ipc.time_keeper import TimeKeeper

_WORTH_TIMING_S: Final = 0.0005
"""Reads are timed on the device while they take longer than this on average, so that it adds little to their cost."""
_MAX_CREDIT_S: Final = 5.0
"""The limit of `IdleTimer._credit_s`. After a read of 5 s, the next 10,000 reads are timed, however fast they are."""
_MAX_PENDING: Final = 256


def find_idle_timer(keeper: TimeKeeper) -> "IdleTimer | None":
    """Return a timer for the accelerator that this process uses, or None if it computes on the host."""
    if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
        # With a single hardware queue, a timed event keeps communication and computation from overlapping.
        if not is_on("device-reads") or env.get("CUDA_DEVICE_MAX_CONNECTIONS") == "1":
            return IdleTimer(keeper, None)
        try:  # the current device may be another rank's, and asking about it could create a context there
            allocated = [torch.cuda.memory_allocated(index) for index in range(torch.cuda.device_count())]
        except RuntimeError:  # a custom allocator
            return IdleTimer(keeper, None)
        # Take the GPU on which this process has allocated the most for the one that it trains on.
        return IdleTimer(keeper, allocated.index(max(allocated))) if any(allocated) else None

    # Other accelerators cannot be timed here. Their timer has no device, and counts each read as unknown.
    other_accelerators = ("xpu", "mtia", torch._C._get_privateuse1_backend_name())  # noqa: SLF001 - no public name
    in_use = any(getattr(getattr(torch, name, None), "is_initialized", lambda: False)() for name in other_accelerators)
    return IdleTimer(keeper, None) if in_use else None


class IdleTimer:
    """Puts a timed event into the training stream before a read. The device reaches it once it runs out of work.

    If it has not by the end of the read, nothing was lost. Otherwise a second event follows, and the time between the
    two is the idle time. The events are evaluated at the end of a step, if they are complete, so the host never waits.

    A read that is not timed counts as unknown. That is every read if `device`, the index of a CUDA device, is None.
    """

    def __init__(self, keeper: TimeKeeper, device: int | None) -> None:
        self._keeper = keeper
        self._device = device
        self._credit_s = _MAX_CREDIT_S
        """Each read adds its duration, less `_WORTH_TIMING_S`. Reads are timed while some credit is left."""
        self._start_event: Any = None
        """The event before the current read, if that read is timed."""
        self._pending: list[tuple[Part, Any, Any, float]] = []
        """The reads that have yet to be charged: (part, start event, end event, seconds on the host)."""
        self._spare_events: list[Any] = []
        """CUDA events that can be used again."""

    def begin(self, part: Part) -> None:
        self._start_event = None
        # The start of a loader's workers is rare and slow, so it is timed even without credit.
        worthwhile = self._credit_s > 0 or part is Part.WORKERS
        if worthwhile and len(self._pending) < _MAX_PENDING:
            self._start_event = self._on_device(self._record)

    def end(self, part: Part, host_s: float) -> None:
        self._credit_s = min(_MAX_CREDIT_S, max(0.0, self._credit_s + host_s - _WORTH_TIMING_S))
        is_timed = self._start_event is not None and self._on_device(lambda: self._finish(part, host_s))
        if not is_timed:
            self._keeper.add(Part.UNKNOWN, host_s)

    def charge_completed_reads(self) -> None:
        """Pass to the TimeKeeper the idle time of each read whose events are complete."""
        if self._pending:
            self._on_device(self._read_events)

    def _on_device(self, action: Callable[[], Any]) -> Any:
        """Return the action's result, or None during a graph capture and after a device error."""
        if self._device is None:
            return None
        try:
            with torch.cuda.device(self._device):
                return None if torch.cuda.is_current_stream_capturing() else action()
        except RuntimeError as error:
            if device_error_code(str(error)) is None:
                raise
            return None  # the script's next device call raises it

    def _record(self) -> Any:
        event = self._spare_events.pop() if self._spare_events else torch.cuda.Event(enable_timing=True)  # type: ignore[no-untyped-call]
        event.record()
        return event

    def _finish(self, part: Part, host_s: float) -> bool:
        """Record the end event, if the device has run out of work during the read.

        Always returns True, which lets `end` tell this from the None of `_on_device`.
        """
        if self._start_event.query():
            self._pending.append((part, self._start_event, self._record(), host_s))
        else:
            self._spare_events.append(self._start_event)
        return True

    def _read_events(self) -> None:
        """Charge the pending reads, oldest first, as far as the device has reached their end events."""
        while self._pending:
            part, start_event, end_event, host_s = self._pending[0]
            if not end_event.query():
                return
            self._pending.pop(0)
            self._keeper.add(part, min(host_s, start_event.elapsed_time(end_event) / 1e3))
            self._spare_events += (start_event, end_event)
