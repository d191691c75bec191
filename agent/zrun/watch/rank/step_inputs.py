"""Takes digests of the batches of a plain loop's step, which show whether a resume gives that step equal tensors.

Equal indices do not show it, because a dataset may augment its samples at random. Only the step after a save, and the
first step of a restart with edited files, are recorded. This module does not import torch.
"""

from collections import deque
from collections.abc import Callable
from typing import Any, Final, Protocol

from zrun.watch.rank.context import RankContext

_MAX_BATCHES: Final = 64
"""Only the last ones are kept, because a resumed script may read many batches to skip them."""


class LoaderPass(Protocol):
    prefetch_depth: int | None
    held_batch: Any


class StepInputs:
    """Gets each training batch through `add`, from `begin` until `end`, or until the step is over."""

    def __init__(self, rank: RankContext) -> None:
        self._rank = rank
        self._after_step = 0
        self.is_recording = False
        self.latest_pass: Callable[[], LoaderPass | None] = lambda: None
        """A weak reference to the pass that the script has last begun to train on."""
        self._digests: deque[int | None] = deque(maxlen=_MAX_BATCHES)
        self._at_first_batch: Callable[[], None] | None = None

    def begin(self, at_first_batch: Callable[[], None] | None = None) -> None:
        self.is_recording = True
        self._after_step = self._completed_step()
        self._digests.clear()
        self._at_first_batch = at_first_batch
        # A prefetcher has read the step's batch already.
        loader_pass = self.latest_pass()
        if loader_pass is not None and loader_pass.held_batch is not None:
            self.add(loader_pass.held_batch)

    def add(self, batch: Any) -> None:
        from zrun.watch.objects import digests  # it imports torch

        if self._completed_step() != self._after_step:  # the step has ended without a measurement
            self.is_recording = False
        elif (callback := self._at_first_batch) is not None:
            self._at_first_batch = None
            callback()
        if self.is_recording:
            self._digests.append(digests.complete_digest(batch))

    def _completed_step(self) -> int:
        return 0 if self._rank.training is None else self._rank.training.step

    def end(self) -> str:
        """Return the digests, separated by spaces, or "" if a part of the batches could not be read."""
        was_recording = self.is_recording
        self.is_recording = False
        return " ".join(map(str, self._digests)) if was_recording and None not in self._digests else ""

    def covers_step(self) -> bool:
        """Whether the step's batches are among those recorded, and not hidden in a prefetcher."""
        loader_pass = self.latest_pass()
        return loader_pass is not None and loader_pass.prefetch_depth in (0, 1)
