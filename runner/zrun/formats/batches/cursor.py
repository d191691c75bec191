"""Maps the ordinal of a global batch to its epoch and its positions in that epoch.

Ordinals count from 1 over the whole run. A batch never crosses an epoch boundary: the remainder forms a shorter batch,
or is dropped with `drop_last`. With 10 samples in batches of 4, ordinal 3 is `Span(epoch=0, start=8, size=2)`, and
ordinal 4 is `Span(epoch=1, start=0, size=4)`.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from zrun.core.errors import UsageError


@dataclass(frozen=True, slots=True)
class Span:
    """One global batch: positions [start, start + size) in an epoch's order."""

    epoch: int
    start: int
    size: int


@dataclass(frozen=True, slots=True)
class Cursor:
    """Divides a dataset of known length into global batches."""

    samples: int
    global_batch: int
    drop_last: bool

    def __post_init__(self) -> None:
        if self.global_batch < 1:
            raise UsageError(f"global_batch must be at least 1, not {self.global_batch}")
        if self.samples < 1:
            raise UsageError("the dataset is empty")
        if self.batches == 0:
            raise UsageError(
                f"global_batch {self.global_batch} is larger than the dataset ({self.samples} samples)",
                "use a smaller global_batch, or drop_last=False for one short batch per epoch",
            )

    @property
    def batches(self) -> int:
        """Global batches in an epoch."""
        whole, rest = divmod(self.samples, self.global_batch)
        return whole if self.drop_last or not rest else whole + 1

    def span(self, ordinal: int) -> Span:
        """Return the positions of global batch `ordinal`, counted from 1."""
        if ordinal < 1:
            raise ValueError(f"ordinals count from 1, not {ordinal}")
        epoch, batch = divmod(ordinal - 1, self.batches)
        start = batch * self.global_batch
        return Span(epoch, start, min(self.global_batch, self.samples - start))


@dataclass(frozen=True, slots=True)
class StreamCursor:
    """Divides a stream into global batches. An epoch's length is known only once it ends.

    `finished_epoch_sizes` has [global batches, samples] for each finished epoch.
    """

    global_batch: int
    finished_epoch_sizes: Sequence[Sequence[int]] = ()

    def span(self, ordinal: int) -> Span:
        """Return the positions of a batch. In the current epoch, the batch is assumed to be full."""
        if ordinal < 1:
            raise ValueError(f"ordinals count from 1, not {ordinal}")
        earlier_batches = 0
        for epoch, (batches, samples) in enumerate(self.finished_epoch_sizes):
            if ordinal <= earlier_batches + batches:
                start = (ordinal - earlier_batches - 1) * self.global_batch
                return Span(epoch, start, max(0, min(self.global_batch, samples - start)))
            earlier_batches += batches
        return Span(
            len(self.finished_epoch_sizes), (ordinal - earlier_batches - 1) * self.global_batch, self.global_batch
        )
