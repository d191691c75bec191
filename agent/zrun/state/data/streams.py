"""Distributes a dataset with `stream(epoch, start)` across ranks, with the same global batches at any world size.

Every rank reads the whole stream and keeps its share, so all ranks see the end at the same step. This code also runs in
DataLoader workers.

A batch's *ordinal* is its number, from 1 across all epochs. With a first epoch of 10 batches of 32 samples, a resume
after ordinal 13 calls `stream(1, 96)`. A *quarantined* batch is skipped, because it has made the job fail.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any, NamedTuple

from torch.utils.data import IterableDataset, get_worker_info

from zrun.core.batches.batch_id import BatchId
from zrun.core.errors import UsageError
from zrun.core.hooks.patches import require
from zrun.state.data.seeding import sample_seed, seed_sample
from zrun.state.data.shares import split_global_batch
from zrun.watch.objects.digests import sampled_digest

Ended = list[list[int]]
"""[global batches, samples] of each completed epoch, such as [[10, 320]] after the first one above."""


class StreamShare(NamedTuple):
    """One rank's share of one global batch of a stream."""

    batch_id: BatchId
    skipped: list[BatchId]
    """The quarantined batches just before this one."""
    micro_batches: list[Any]
    weights: list[float]
    """The weight of each micro-batch's loss."""
    samples: int
    ended: Ended
    digest: int
    """A checksum of part of the global batch. It is equal on ranks that read the same stream."""


@dataclass(frozen=True, slots=True)
class StreamConfig:
    """How a stream is batched. `place` is (rank, world size). Without `max_epochs`, an empty epoch ends the data."""

    seed: int
    global_batch: int
    micro_batch: int | None
    drop_last: bool
    place: tuple[int, int]
    max_epochs: int | None
    quarantined: frozenset[str]
    name: Callable[[int, int, range], BatchId]
    """Makes a batch's id from its epoch, its ordinal and its samples' positions."""
    collate: Callable[[list[Any]], Any]


class DistributedStream(IterableDataset[StreamShare]):
    """Yields this rank's shares after batch `ordinal`. `ended` lists the completed epochs."""

    def __init__(self, dataset: Any, config: StreamConfig, ordinal: int, ended: Ended) -> None:
        self._dataset = dataset
        self._config = config
        self._ordinal = ordinal
        self._ended = ended

    def __iter__(self) -> Iterator[StreamShare]:
        worker = get_worker_info()
        worker_id, workers = (worker.id, worker.num_workers) if worker is not None else (0, 1)
        for number, (batch_id, skipped, samples, ended) in enumerate(self._batches()):
            # Every worker reads all batches, and the workers take turns at yielding them.
            if number % workers == worker_id:
                yield self._share(batch_id, skipped, samples, ended)

    def _batches(self) -> Iterator[tuple[BatchId, list[BatchId], list[Any], Ended]]:
        """Yield each global batch's id, the batches skipped before it, its samples, and the epochs ended so far."""
        config = self._config
        ordinal = self._ordinal
        ended = [*self._ended]
        skipped: list[BatchId] = []
        stream: _Lookahead | None = None

        while config.max_epochs is None or len(ended) < config.max_epochs:
            epoch = len(ended)
            batches_in_epoch = ordinal - sum(batches for batches, _ in ended)
            start = batches_in_epoch * config.global_batch
            batch_id = config.name(epoch, ordinal + 1, range(start, start + config.global_batch))
            if batch_id.is_in(config.quarantined):
                skipped.append(batch_id)
                ordinal += 1
                stream = None  # reopen after the batch, so that its samples are not read
                continue

            stream = stream or _Lookahead(self._dataset, config.seed, epoch, start, previous_is_readable=not skipped)
            samples = stream.take(config.global_batch)
            # If too few samples are left for a batch, the epoch ends. An epoch without any batch ends the data.
            if not samples or (config.drop_last and len(samples) < config.global_batch):
                if not batches_in_epoch:
                    _refuse_too_short(len(samples), epoch, config.global_batch)
                    return
                ended = [*ended, [batches_in_epoch, start + len(samples)]]
                stream = None
                continue

            ordinal += 1
            # The epoch's last batch already lists that epoch as ended.
            if stream.peek_finds_end():
                ended = [*ended, [batches_in_epoch + 1, start + len(samples)]]
                stream = None
            yield batch_id, skipped, samples, ended
            skipped = []

    def _share(self, batch_id: BatchId, skipped: list[BatchId], samples: list[Any], ended: Ended) -> StreamShare:
        config = self._config
        # This rank's part of the batch, as a range of samples and a loss weight for each micro-batch.
        share = split_global_batch(len(samples), *config.place, config.micro_batch)
        digest = 0
        with suppress(Exception):  # a sample that cannot be inspected is not compared
            digest = sampled_digest(samples[-1], sampled_digest(samples[0]))

        # Seed collate_fn from the batch id, so that read-ahead does not affect it. The ordinal is negated to get
        # another seed than the sample at that position.
        seed_sample(sample_seed(config.seed, batch_id.epoch, -batch_id.ordinal))
        # An empty micro-batch must still join the step's collectives, so it gets one sample with weight 0.
        micro_batches = [config.collate(samples[start:stop] or samples[:1]) for start, stop in share.ranges]
        return StreamShare(
            batch_id, skipped, micro_batches, weights=share.weights, samples=share.samples, ended=ended, digest=digest
        )


class _Lookahead:
    """Reads an epoch from `position`, one sample ahead, to detect the end early.

    An error during read-ahead is deferred, so that it is attributed to the batch of that sample.

    The generators are seeded before each sample. A stream may reach sample 96 by reading 0 to 95 in its first `next`,
    which would use up the random numbers meant for 96. So the stream is opened at 95, and that sample is dropped. This
    is not done after a quarantined batch, whose samples must not be read.
    """

    def __init__(self, dataset: Any, seed: int, epoch: int, position: int, *, previous_is_readable: bool) -> None:
        self._seed = seed
        self._epoch = epoch
        starts_early = previous_is_readable and position > 0
        self._position = position - 1 if starts_early else position
        self._buffer: list[Any] = []
        self._has_ended = False
        self._error: Exception | None = None
        with _hide_worker_info():
            self._samples = iter(dataset.stream(epoch, self._position))
        # Read the extra sample, and drop it.
        if starts_early and not self.peek_finds_end() and self._error is None:
            self._buffer.clear()

    def take(self, count: int) -> list[Any]:
        """Up to `count` samples; fewer at the end."""
        samples: list[Any] = []
        while len(samples) < count and not self.peek_finds_end():
            if self._error is not None:
                raise self._error
            samples.append(self._buffer.pop())
        return samples

    def peek_finds_end(self) -> bool:
        """Return whether the epoch has ended. To find out, it reads the next sample into the buffer."""
        if self._buffer or self._error is not None or self._has_ended:
            return self._has_ended
        seed_sample(sample_seed(self._seed, self._epoch, self._position))
        try:
            with _hide_worker_info():
                self._buffer.append(next(self._samples))
            self._position += 1
        except StopIteration:
            self._has_ended = True
        except Exception as error:  # raised when this sample is requested
            self._error = error
        return self._has_ended


@contextmanager
def _hide_worker_info() -> Iterator[None]:
    """Hide the worker info, so that an IterableDataset does not split its samples across workers."""
    patches = require("stream-workers")
    patches.replace("_worker_info", lambda _: None)
    try:
        yield
    finally:
        patches.remove()


def _refuse_too_short(samples: int, epoch: int, global_batch: int) -> None:
    """Raise UsageError if the first epoch has no batch. A later empty epoch just ends the data."""
    if epoch == 0:
        raise UsageError(
            f"the stream has {samples} samples, fewer than global_batch {global_batch}"
            if samples
            else "the stream is empty",
            "use a smaller global_batch, or drop_last=False for one short batch per epoch",
        )
