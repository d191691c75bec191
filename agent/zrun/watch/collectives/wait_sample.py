"""Times one step of a GPU, and the waits for other ranks within it, with CUDA events on the training stream.

There is an event at the step's start, at the start and the end of each wait, and at the step's end. Events at 0, 30,
40, 70, 90 and 100 ms mean a step of 100 ms, with waits of 10 and 20 ms.
"""

import threading
from collections.abc import Callable
from typing import Any, Final

import torch

_MAX_EVENTS: Final = 8192


class WaitSample:
    """The events of one step. It records from `begin` to `end`, and is empty again after `read` or `abandon`."""

    def __init__(self, on_overflow: Callable[[], None]) -> None:
        """`on_overflow` is called if a step has too many waits to be measured cheaply."""
        self.stream: Any = None
        """The training stream, while recording."""
        self.open_waits = 0
        """Waits may be nested, and only the outermost is timed."""
        self.event_count = 0
        self._events: list[Any] = []
        """The first `event_count` belong to this sample. The others are kept for reuse."""
        self._training_thread = 0
        self._on_overflow = on_overflow

    def is_empty(self) -> bool:
        return self.event_count == 0

    def is_recording(self) -> bool:
        return self.stream is not None

    def begin(self, device: torch.device) -> None:
        self._training_thread = threading.get_ident()
        self.stream = torch.cuda.current_stream(device)
        self.open_waits = 0
        self.record_event()

    def covers_this_thread(self) -> bool:
        """Return whether a wait of the calling thread belongs to this sample.

        Autograd's threads work for the training thread, which waits meanwhile. Other threads hold nothing up.
        A thread is in a backward pass if its graph task id is not -1.
        """
        return self.stream is not None and (
            threading.get_ident() == self._training_thread or torch._C._current_graph_task_id() != -1  # noqa: SLF001 - no public name
        )

    def record_event(self) -> None:
        if self.event_count == _MAX_EVENTS:
            self.abandon()
            self._on_overflow()
        if self.stream is None:
            return

        if self.event_count == len(self._events):
            self._events.append(torch.cuda.Event(enable_timing=True))  # type: ignore[no-untyped-call]
        self._events[self.event_count].record(self.stream)
        self.event_count += 1

    def end(self) -> None:
        if self.open_waits:  # the step has ended inside a wait, as in a hook, so the events would not pair up
            self.abandon()
            return
        self.record_event()
        self.stream = None

    def is_readable(self) -> bool:
        """Return whether the device has reached the last event."""
        return bool(self._events[self.event_count - 1].query())

    def read(self) -> tuple[float, float]:
        """Return the milliseconds of the step and of all its waits, and empty the sample."""
        first, *waits, last = self._events[: self.event_count]
        self.event_count = 0
        step_ms = first.elapsed_time(last)
        waited_ms = sum(begin.elapsed_time(end) for begin, end in zip(waits[::2], waits[1::2], strict=True))
        return step_ms, waited_ms

    def abandon(self) -> None:
        self.stream = None
        self.event_count = 0
