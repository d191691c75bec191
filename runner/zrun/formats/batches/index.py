"""Computes which samples form each global batch of a run.

Ranks and the command line share this code, which needs neither torch nor the data.

This works for zrun's own Loader, whose order follows from a few DataFacts. A batch is given by its *ordinal*, its
number in the whole run from 1. A cursor turns that into a *span* of positions in an epoch, and the epoch's order
(`Epochs`) turns positions into samples. With 100 samples in batches of 10, ordinal 12 is positions 10 to 19 of epoch 1.
"""

from collections.abc import Iterable
from dataclasses import asdict, dataclass, field, fields
from typing import Any, Literal

from zrun.core.batches.batch_id import BatchId, batch_digest, ordinal_of
from zrun.core.errors import UsageError
from zrun.formats.batches.cursor import Cursor, Span, StreamCursor
from zrun.formats.batches.order import Epochs, SequentialOrder, ShardOrder, ShuffledOrder


@dataclass(frozen=True, slots=True)
class DataFacts:
    """The parameters that determine a run's batches. Stored in each manifest and in the run's `data.json`."""

    kind: Literal["samples", "shards", "sampler", "stream"]
    """What gives the order: a dataset's indices, its shards, the script's own sampler, or a stream without indices."""
    fingerprint: str
    """Identifies the data. It goes into the digest in each batch's id."""
    seed: int
    global_batch: int
    drop_last: bool
    shuffle: bool = False
    samples: int = 0
    """Samples per epoch; 0 for a stream."""
    shards: list[int] = field(default_factory=list)
    """The number of samples in each shard."""
    ended: list[list[int]] = field(default_factory=list)
    """For a stream, [global batches, samples] of each finished epoch."""
    skip: list[str] = field(default_factory=list)
    """The ids of skipped batches."""

    def to_dict(self) -> dict[str, Any]:
        return asdict(self)

    @classmethod
    def from_dict(cls, value: dict[str, Any]) -> "DataFacts":
        """Ignores unknown keys. Raises TypeError if a required key is missing."""
        return cls(**{declared.name: value[declared.name] for declared in fields(cls) if declared.name in value})


class BatchIndex:
    """The samples and ids of a run's batches. `epochs` supplies the order if it comes from a custom sampler."""

    def __init__(self, facts: DataFacts, epochs: Epochs | None = None) -> None:
        self.facts = facts
        self._epochs = epochs if epochs is not None else make_order(facts)
        self.cursor: Cursor | StreamCursor = (
            StreamCursor(facts.global_batch, facts.ended)
            if facts.kind == "stream"
            else Cursor(facts.samples, facts.global_batch, facts.drop_last)
        )

    def span(self, ordinal: int) -> Span:
        return self.cursor.span(ordinal)

    def indices(self, ordinal: int) -> list[int]:
        """Return the sample indices of a global batch, or for a stream their positions in the epoch."""
        return self.indices_in(self.span(ordinal))

    def indices_in(self, span: Span) -> list[int]:
        """Like `indices`, for a batch whose span is known."""
        if self._epochs is None:  # a stream
            return list(range(span.start, span.start + span.size))
        return self._epochs.samples(span.epoch, span.start, span.size)

    def name(self, ordinal: int) -> BatchId:
        """Return a batch's id. A stream's batch gets its id before it is read, as if it were full."""
        span = self.span(ordinal)
        if self.facts.kind == "stream":
            span = Span(span.epoch, span.start, self.facts.global_batch)
        return self.make_batch_id(span.epoch, ordinal, self.indices_in(span))

    def make_batch_id(self, epoch: int, ordinal: int, indices: Iterable[int]) -> BatchId:
        """Return the id of a batch whose epoch and samples are known already."""
        return BatchId(epoch, ordinal, batch_digest(self.facts.fingerprint, self.facts.seed, indices))


def make_order(facts: DataFacts) -> Epochs | None:
    """Return the sample order, or None for a stream. Raises UsageError for a custom sampler."""
    match facts.kind:
        case "stream":
            return None
        case "shards":
            return ShardOrder(facts.shards, facts.seed, shuffle=facts.shuffle)
        case "samples":
            return ShuffledOrder(facts.samples, facts.seed) if facts.shuffle else SequentialOrder(facts.samples)
        case _:
            raise UsageError(
                "the order of samples comes from a sampler in the script, which this command does not run",
                "run it with `zrun batches JOB --replay ID`",
            )


def skipped_before(ordinal: int, skip: Iterable[str]) -> int:
    """Count the skipped batches before `ordinal`."""
    return sum(skipped_ordinal < ordinal for skipped_ordinal in set(map(ordinal_of, skip)))


def ordinal_of_step(step: int, skip: Iterable[str]) -> int:
    """Return the ordinal of a step's batch, given the ids in `skip`. If batch 3 is skipped, step 3 gets batch 4."""
    ordinal = step
    for skipped_ordinal in sorted(set(map(ordinal_of, skip))):
        if skipped_ordinal <= ordinal:
            ordinal += 1
    return ordinal
