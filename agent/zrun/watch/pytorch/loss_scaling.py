"""Traces a scaled loss back to the real one, so that zrun records a loss that means something.

In `scaler.scale(loss).backward()`, the backward pass sees only the loss times a large factor. So the hook on `scale`
notes here which loss each result has come from.
"""

import weakref
from collections import deque
from collections.abc import Callable
from typing import Any, Final

import torch

from zrun.formats.metrics.losses import BACKWARD_LOSS
from zrun.watch.pytorch.loss_sums import SCALED_LOSS
from zrun.watch.rank.reports import is_readable

_MAX_SCALED: Final = 16
"""The number of losses that a script may scale before it calls `backward()` on the first."""


class LossScaling:
    """Knows the script's GradScalers, and the losses that were scaled while `is_recording` held."""

    def __init__(self, is_recording: Callable[[], bool]) -> None:
        self._is_recording = is_recording
        self.scalers: weakref.WeakSet[Any] = weakref.WeakSet()
        self.scaled_losses: deque[tuple[weakref.ref[torch.Tensor], torch.Tensor]] = deque(maxlen=_MAX_SCALED)
        """The latest results of a scaler, each with the detached loss that it was given."""

    def record_scaled_loss(self, scaled: Any, loss: Any) -> None:
        """Note that a scaler has turned `loss` into `scaled`. Both may be lists."""
        if isinstance(scaled, list | tuple) and isinstance(loss, list | tuple):
            for pair in zip(scaled, loss, strict=False):
                self.record_scaled_loss(*pair)
        elif isinstance(scaled, torch.Tensor) and is_loss(loss) and self._is_recording():
            self.scaled_losses.append((weakref.ref(scaled), loss.detach()))

    def describe(self, root: torch.Tensor) -> dict[str, torch.Tensor]:
        """Return the metric's name and the scalar to record for `root.backward()`."""
        for scaled, loss in self.scaled_losses:
            if scaled() is root:
                return {BACKWARD_LOSS: loss}
        # No scaler has returned `root` itself. It may still be scaled, as in `(scaler.scale(loss) / 4).backward()`.
        return {SCALED_LOSS if self.is_in_use() else BACKWARD_LOSS: root}

    def is_in_use(self) -> bool:
        # The first test saves building a list in each step of a script without a scaler.
        return bool(self.scalers) and bool(self.used_scalers())

    def used_scalers(self) -> list[Any]:
        # A GradScaler creates `_scale` when it first scales a loss.
        return [scaler for scaler in self.scalers if getattr(scaler, "_scale", None) is not None]


def is_loss(value: object) -> bool:
    """Whether it is a floating-point scalar that can be read without a wait or a collective."""
    if type(value) is torch.Tensor and value.is_cpu:  # a fast path: a plain CPU tensor is always readable
        return value.numel() == 1 and value.is_floating_point()
    return isinstance(value, torch.Tensor) and value.is_floating_point() and is_readable(value)
