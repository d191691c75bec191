"""Lets the snapshot of state on an accelerator overlap with the next step, and measures what that costs."""

from collections import deque
from collections.abc import Callable
from statistics import median
from typing import Any, Final

import torch

from zrun.core.diagnosis.device_errors import device_error_code
from zrun.core.guard import Guard
from zrun.core.hooks.patches import Patches, acquire, switch_off
from zrun.core.hooks.table import BEFORE_STEP
from zrun.state.components.train_state import TrainState
from zrun.state.snapshot.save import Overlap
from zrun.state.tensors.device_digests import computes_checksums
from zrun.state.tensors.side_copy import SideStream

_FEATURE: Final = "snapshot-overlap"
_SAMPLES: Final = 9
_TIMED_EVENTS: Final = 3


class SnapshotOverlap:
    """Has parameters and optimizer state copied on a side stream, during the next forward and backward pass.

    Only the optimizer's update changes them, so only the update waits for the copy. Everything else, such as buffers,
    is copied before training continues. Overlap is used only if the job has `wanted` it, and never on the CPU.

    The host's clock misses much of the cost, such as the script's transfers that queue behind the copy. So events on
    the device time the two steps after a snapshot. If they take 1.05 s and 1.00 s, the cost is 0.05 s.

    Call `step_done` after every step. Call `prepare` before a snapshot, and `begin_timing` after it.
    """

    def __init__(self, train_state: TrainState, warn: Callable[[str], None], *, wanted: bool) -> None:
        self._train_state = train_state
        # An error switches overlap off, with a warning. A device error needs none: the script's next call raises it.
        self._guard = Guard("overlapping snapshots", lambda text: None if device_error_code(text) else warn(text))
        self._may_open = wanted
        """Whether opening the side stream is yet to be tried. That happens only once."""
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
        if self._may_open and device is not None and self._train_state.optimizers:
            self._may_open = False
            self._guard.wrap(self._open)(device)
        if self._stream is None or self._guard.disabled:
            return None
        parameters = self._train_state.parameters()
        prefixes = tuple(f"{optimizer}/" for optimizer in self._train_state.optimizers)
        # The function says, by a tensor's name, whether it may be copied during the next step.
        return Overlap(self._stream, lambda name: name in parameters or name.startswith(prefixes))

    def _open(self, device: torch.device) -> None:
        """Create the side stream, and hook the optimizers so that each update first waits for the copy."""
        if (patches := acquire(_FEATURE)) is None:
            return  # this hook is switched off

        # Only checksums show whether a tensor has changed while it was copied, so overlap depends on them.
        if computes_checksums(device):
            stream = self._stream = SideStream(device)
            self._patches = patches
            patches.on_step(BEFORE_STEP, self._guard.wrap(lambda _: stream.order_after_copy()), after_closure=True)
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
        if len(step_ends) == _TIMED_EVENTS and None not in step_ends:  # None is an event that was not recorded
            with self._guard:
                snapshot_end, delayed_end, ordinary_end = step_ends
                delayed_step_ms = snapshot_end.elapsed_time(delayed_end)
                ordinary_step_ms = delayed_end.elapsed_time(ordinary_end)
                self._costs_s.append((delayed_step_ms - ordinary_step_ms) / 1000)
        return median(self._costs_s) if self._costs_s and self._stream is not None else 0.0

    def give_up(self, reason: str) -> None:
        """Switch overlap off for good, as after a tensor has changed while it was copied."""
        if self._stream is not None:
            switch_off(_FEATURE, f"a snapshot was discarded ({reason})")
        self.close()

    def close(self) -> None:
        if self._patches is not None:
            self._patches.remove()
        self._stream = self._patches = None
