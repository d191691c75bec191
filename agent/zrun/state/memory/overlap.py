"""Lets the snapshot of state on an accelerator overlap with the next step, and measures what that costs."""

from collections import deque
from collections.abc import Callable
from statistics import median
from typing import Any, Final

import torch

from zrun.core.diagnosis.device_errors import device_error_code
from zrun.core.hooks.patches import Patches, acquire, switch_off
from zrun.core.hooks.table import BEFORE_STEP
from zrun.state.components.train_state import TrainState
from zrun.state.snapshot.save import Overlap
from zrun.state.tensors.side_copy import SideStream
from zrun.watch.guard import Guard

_FEATURE: Final = "snapshot-overlap"
_SAMPLES: Final = 9
_TIMED_EVENTS: Final = 3


class SnapshotOverlap:
    """Parameters and optimizer state are copied during the next forward and backward pass, and only the update waits.

    Everything else, such as buffers, is copied before training continues. It is off unless the job has `wanted` it,
    for state on the CPU, and for good after a torn copy or an error.

    Much of the cost is invisible to the host: the update may wait, the script's transfers may queue behind the copy,
    and the host loses its lead over the device. So events time the step after a snapshot, which includes all of that,
    against the step after it.

    If the step after a snapshot takes 1.05 s and the next one 1.00 s, the cost is 0.05 s. The calls are `step_done`
    after every step, and at a snapshot `cost_s`, `prepare` and `begin_timing`.

    A copy is *torn* if a tensor has changed while it was copied. The stream's `fence` makes the update wait for the
    copy.
    """

    def __init__(self, train_state: TrainState, warn: Callable[[str], None], *, wanted: bool) -> None:
        self._train_state = train_state
        # A device error belongs to the script, whose next call raises it.
        self._guard = Guard("overlapping snapshots", lambda text: None if device_error_code(text) else warn(text))
        self._tried = not wanted
        self._stream: SideStream | None = None
        self._patches: Patches | None = None
        self._step_end: Any = None
        """The device's event at the end of the last step, if one was recorded."""
        self._step_events: list[Any] = []
        """The ends of a snapshot's step and of the next two."""
        self._costs_s: deque[float] = deque(maxlen=_SAMPLES)

    @property
    def is_on(self) -> bool:
        return self._stream is not None

    def prepare(self, device: torch.device | None) -> Overlap | None:
        """Return how the snapshot that is about to be taken may overlap, if at all."""
        if not self._tried and device is not None and self._train_state.optimizers:
            self._tried = True
            self._guard.wrap(self._open)(device)
        if self._stream is None or self._guard.disabled:
            return None
        parameters = self._train_state.parameters()
        prefixes = tuple(f"{optimizer}/" for optimizer in self._train_state.optimizers)
        # The function says, by a tensor's name, whether it may be copied during the next step.
        return Overlap(self._stream, lambda name: name in parameters or name.startswith(prefixes))

    def _open(self, device: torch.device) -> None:
        if (patches := acquire(_FEATURE)) is None:
            return
        if (stream := SideStream(device)).can_verify():
            self._stream = stream
            self._patches = patches
            patches.on_step(BEFORE_STEP, self._guard.wrap(lambda _: stream.fence()), after_closure=True)
        else:
            switch_off(_FEATURE, "the device's checksums differ from the host's")

    def step_done(self, *, due: bool) -> None:
        """Mark the step's end on the device, if that is needed for timing. Call it before a snapshot that is `due`."""
        self._step_end = None
        timing = 0 < len(self._step_events) < _TIMED_EVENTS
        if self._stream is not None and (due or timing):
            self._step_end = self._guard.wrap(self._stream.mark)()
            if timing:
                self._step_events.append(self._step_end)

    def begin_timing(self) -> None:
        """Start timing the next two steps. Call it only after a snapshot whose cost is typical."""
        self._step_events = [self._step_end]

    def cancel_timing(self) -> None:
        self._step_events = []

    def cost_s(self) -> float:
        """Return the typical delay of the step after a snapshot. Call once the device is idle."""
        step_ends = self._step_events
        self._step_events = []
        if len(step_ends) == _TIMED_EVENTS and None not in step_ends:
            with self._guard:
                snapshot_end, delayed_end, ordinary_end = step_ends
                delayed_step_ms = snapshot_end.elapsed_time(delayed_end)
                ordinary_step_ms = delayed_end.elapsed_time(ordinary_end)
                self._costs_s.append((delayed_step_ms - ordinary_step_ms) / 1000)
        return median(self._costs_s) if self._costs_s and self._stream is not None else 0.0

    def give_up(self, reason: str) -> None:
        if self._stream is not None:
            switch_off(_FEATURE, f"a snapshot was discarded ({reason})")
        self.close()

    def close(self) -> None:
        if self._patches is not None:
            self._patches.remove()
        self._stream = self._patches = None
