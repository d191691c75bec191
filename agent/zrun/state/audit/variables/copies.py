"""Tells a plain copy of the saved weights, such as one for an evaluation, from an average or another model.

The script makes such a copy again before it needs it, so a resume loses nothing. It may be some steps old when a scan
finds it. So each step samples one weight, for as long as the loop has an unsaved tensor of that shape.
"""

import weakref
from collections import deque
from collections.abc import Callable
from typing import Final

import torch

from zrun.restart.verify.live_objects import has_storage, local_part
from zrun.watch.objects.digests import is_dense

MAX_SCAN_INTERVAL: Final = 256
"""The most steps between two scans. Each save has a scan too."""
_SCANS_PER_AGE: Final = 4
_MAX_SOURCES: Final = 4
_MAX_CANDIDATES: Final = 8
_SAMPLES: Final = 32
_STRIDE: Final = 7919
"""A prime, so that the samples fall into different rows and columns."""
_MIN_SIMILARITY: Final = 0.5
"""The cosine of unrelated samples is about 0, with a standard deviation of 0.18."""
INTEGERS_BY_SIZE: Final = {2: torch.int16, 4: torch.int32, 8: torch.int64}


def steps_until_scan(steps_done: int) -> int:
    """The interval grows with the attempt: after 100 steps, it is 26. All ranks pause in the same step."""
    return min(steps_done // _SCANS_PER_AGE + 1, MAX_SCAN_INTERVAL)


def can_sample(part: torch.Tensor) -> bool:
    """False for a quantized or freed tensor, and for a subclass, whose operations could run the script's code."""
    if type(part) not in (torch.Tensor, torch.nn.Parameter) or not is_dense(part):
        return False
    is_float = part.is_floating_point() and part.element_size() in INTEGERS_BY_SIZE
    return is_float and part.numel() > 0 and has_storage(part)


def read_values(part: torch.Tensor, positions: torch.Tensor) -> torch.Tensor:
    return part.detach().take(positions.to(part.device)).to(positions.device)


class RecentWeights:
    """The values that one trained weight, and its counterparts in other saved objects, had in the latest steps."""

    def __init__(self, can_read: Callable[[torch.Tensor], bool] = can_sample) -> None:
        self._can_read = can_read
        self._sources: list[weakref.ref[torch.Tensor]] = []
        self._layout: tuple[torch.Size, torch.device] | None = None
        self._positions: torch.Tensor | None = None
        self._samples: deque[torch.Tensor] = deque(maxlen=2 * MAX_SCAN_INTERVAL * _MAX_SOURCES)
        self._oldest: torch.Tensor | None = None
        """The first sample, which a slow average may resemble more than the recent ones."""

    def follow(self, sources: list[torch.Tensor]) -> None:
        """Sample these tensors, which have one shape, from now on. The first is the trained weight."""
        self._sources = [weakref.ref(source) for source in sources[:_MAX_SOURCES]]
        if not sources:
            return
        part = local_part(sources[0])
        if self._layout != (part.shape, part.device):
            self._layout = (part.shape, part.device)
            self._positions = torch.arange(_SAMPLES, device=part.device) * _STRIDE % part.numel()
            self._samples.clear()
            self._oldest = self._take(part)
        self.sample()

    def sample(self) -> None:
        for reference in self._sources:
            source = reference()
            if source is not None and (values := self._take(local_part(source))) is not None:
                self._samples.append(values)

    def _take(self, part: torch.Tensor) -> torch.Tensor | None:
        if self._positions is None or not self.can_compare(part):
            return None
        return read_values(part, self._positions)

    def can_compare(self, part: torch.Tensor) -> bool:
        return self._layout is not None and self._can_read(part) and part.shape == self._layout[0]

    def is_spare(self, candidates: list[torch.Tensor], *, is_module: bool) -> torch.Tensor | bool:
        """Return whether one of these tensors is a copy of a recent sample. The answer may be on a device.

        Zeros count too, which is what a sum of gradients holds between two updates. So do tensors outside a module
        that resemble no sample, such as the latest gradients: they are no average of the weights.
        """
        taken = [values for part in candidates[-_MAX_CANDIDATES:] if (values := self._take(part)) is not None]
        if not taken or not self._samples:
            return True  # nothing shows that they are needed
        recent = torch.stack([*self._samples])
        matches = [(recent.to(values.dtype) == values).all(dim=1).any() for values in taken]
        are_zeros = torch.stack([(values == 0).all() for values in taken]).all()
        if not is_module:
            weights = recent if self._oldest is None else torch.cat([recent, self._oldest[None]])
            cosines = [torch.cosine_similarity(weights.float(), values.float()[None]) for values in taken]
            matches.append((torch.stack(cosines) < _MIN_SIMILARITY).all())
        return torch.stack([*matches, are_zeros]).any()
