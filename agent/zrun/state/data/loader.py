"""Loader, which divides a dataset into global batches that do not depend on the world size.

It selects each rank's samples and wraps torch's DataLoader to read them. Session attaches it to a rank and restores its
position, which is a batch number.

Batches are numbered from 1 across all epochs, and that number is the *ordinal*. A *quarantined* batch is one that zrun
skips, because it has made the job fail. Session calls `attach` and `seek`, iterates, and saves `cursor()`.

The data is of one of four *kinds*:

    samples   a map-style dataset, in the Loader's own order
    sampler   a map-style dataset, in the order of the user's sampler
    shards    a dataset with `shards()` and `read()`, which ShardedDataset gives indices
    stream    a dataset with `stream()`, which has no indices

For the first three, `plan` computes each batch's indices and `_read_by_index` loads this rank's share. For a stream,
`_read_stream` reads all samples and keeps this rank's share.
"""

from collections.abc import Iterable, Iterator
from dataclasses import replace
from operator import index
from typing import Any, Final
from zlib import crc32

import torch
from torch.utils.data import DataLoader, default_collate

from zrun.core.batches.batch_id import BatchId
from zrun.core.batches.data_cursor import DataCursor
from zrun.core.diagnosis.script_errors import calls_script
from zrun.core.errors import UsageError
from zrun.formats.batches.cursor import StreamCursor
from zrun.formats.batches.index import BatchIndex, DataFacts
from zrun.formats.batches.order import Epochs
from zrun.state.data import samplers
from zrun.state.data.kinds import kind_of
from zrun.state.data.plans import BatchPlan, CachedShuffle, Plans
from zrun.state.data.sampler_progress import SamplerProgress
from zrun.state.data.sampler_state import SamplerState
from zrun.state.data.sampling import SeededDataset, as_is
from zrun.state.data.sharded import ShardedDataset
from zrun.state.data.shares import Share, split_global_batch
from zrun.state.data.streams import DistributedStream, StreamConfig

_RESERVED_OPTIONS: Final = frozenset({"batch_size", "batch_sampler"})


class Loader:
    """A resumable data loader whose global batches are the same at any world size.

    It replaces DataLoader and DistributedSampler. Create it on every rank with the same arguments and the whole
    dataset, pass it to `Session(data=...)`, and iterate over `run.steps()`. Each rank gets a contiguous share of every
    global batch. Random numbers drawn in the dataset depend only on the seed, the epoch and the sample.

    Example::

        loader = Loader(dataset, global_batch=64, micro_batch=8, num_workers=4)

    Args:
        dataset: An object with `__len__` and `__getitem__`, with `shards()` and `read(shard, start, count)`, or with
            `stream(epoch, start)`. An optional `fingerprint()` identifies its content, so that a resume detects changed
            data.
        global_batch: The number of samples per step, over all ranks.
        micro_batch: The maximum number of samples per forward pass on one rank. See `Session.micro`.
        seed: The seed for shuffling and augmentation. Defaults to the job's seed, or else to the script's.
        shuffle: Whether to reshuffle the samples, or the shards, in each epoch. Defaults to True, except with a sampler
            or a stream, which define their own order.
        drop_last: Whether to drop an epoch's last batch if it is incomplete.
        sampler: The global sample order: an iterable of indices, or an object with `__len__` and `indices(epoch, start,
            count, seed)`. Distributed and batch samplers are not supported.
        epochs: The number of epochs. None means no limit.
        **options: Arguments for DataLoader, such as `num_workers`, `pin_memory` and `collate_fn`. `batch_size`,
            `batch_sampler` and `in_order=False` are not supported.

    Raises:
        UsageError: If an argument is invalid, the dataset is too small, or its position cannot be restored exactly.

    """

    def __init__(
        self,
        dataset: Any,
        *,
        global_batch: int,
        micro_batch: int | None = None,
        seed: int | None = None,
        shuffle: bool | None = None,
        drop_last: bool = True,
        sampler: Any = None,
        epochs: int | None = None,
        **options: Any,
    ) -> None:
        global_batch = _check_int("global_batch", global_batch)
        micro_batch = None if micro_batch is None else _check_int("micro_batch", micro_batch)
        epochs = None if epochs is None else _check_int("epochs", epochs)
        seed = None if seed is None else _check_int("seed", seed, at_least=None)
        _check_options(options)

        self._kind = kind_of(dataset, sampler, shuffle)
        self.dataset = ShardedDataset(dataset) if self._kind == "shards" else dataset
        self.global_batch = global_batch
        self.micro_batch = micro_batch
        self.drop_last = drop_last
        self.shuffle = self._kind in {"samples", "shards"} if shuffle is None else shuffle
        self._user_dataset = dataset
        self._sampler = sampler
        self._epochs = epochs
        # Without an argument, `attach` sets `_seed` to the run's seed.
        self._seed = self._seed_argument = seed
        self._collate = options.pop("collate_fn", None) or default_collate
        self._options = options

        self._fingerprint: str | None = None
        self._rank_and_world: tuple[int, int] | None = None
        """(rank, world size). None until `attach`."""
        self._ordinal_done = 0
        """The position: the number of the last batch that was yielded."""
        self._ended_epochs: list[list[int]] = []
        """For a stream, [global batches, samples] of each completed epoch."""
        self._quarantined: frozenset[str] = frozenset()
        self._plans: Plans | None = None
        """During `_read_by_index`, the DataLoader's batch sampler. It keeps each plan until the batch has arrived."""
        self._is_iterating = False
        self._cached_batch_index: BatchIndex | None = None
        self._sampler_progress = SamplerProgress()
        """Used only with the user's sampler."""
        self.digest = 0
        """Running checksum of the batches from a sampler or a stream, to check that all ranks get the same ones."""

        if self._kind in {"samples", "shards"}:
            self._batch_index()  # reject an empty or too small dataset early

    # Reading

    def attach(self, rank: int, world_size: int, seed: int) -> None:
        """Bind the Loader to a rank. Session calls this. `seed` applies unless the Loader has its own."""
        self._refuse_while_reading()
        self._rank_and_world = (rank, world_size)
        if self._seed is None:
            self._seed = seed
        self._cached_batch_index = None
        self._sampler_progress.planned_indices = {}
        if self._sampler is not None:
            self._sampler_progress.state = SamplerState(self._sampler, self.dataset)
        # Build the BatchIndex now: that also creates the sampler's `materialized_order`, into which a restore may load.
        self._batch_index()

    def seek(self, ordinal_done: int, quarantined: Iterable[str] = (), ended: Iterable[Iterable[int]] = ()) -> None:
        """Set the position without reading any data. Session calls this on every rank.

        Args:
            ordinal_done: The number of the last consumed global batch, or 0 to start at the beginning.
            quarantined: The ids of batches to skip.
            ended: For a stream, the completed epochs from `facts()`.

        Raises:
            UsageError: If the Loader is being iterated.

        """
        self._refuse_while_reading()
        self._ordinal_done = ordinal_done
        self._quarantined = frozenset(quarantined)
        self._ended_epochs = [list(epoch) for epoch in ended]

    def _refuse_while_reading(self) -> None:
        if self._is_iterating:
            raise UsageError("the Loader is being iterated; call attach() and seek() before iteration starts")

    def __iter__(self) -> Iterator[Share]:
        """Yield this rank's Share of each global batch, across epochs. Scripts use `Session.steps` instead.

        Raises:
            UsageError: If the Loader is not attached to a rank or is already being iterated.

        """
        if self._is_iterating:
            raise UsageError("the Loader is already being iterated")
        if self._rank_and_world is None:
            raise UsageError("this Loader is not attached to a rank", "pass it to Session(data=loader)")

        self._is_iterating = True
        # A separate generator keeps DataLoader from consuming the script's random numbers.
        generator = self._options.pop("generator", None) or torch.Generator().manual_seed(self.seed & 0x7FFFFFFF)
        # Our datasets collate each micro-batch themselves, so DataLoader must pass their items on as they are.
        options = {"generator": generator, "collate_fn": as_is, **self._options}
        try:
            if self._kind == "stream":
                yield from self._read_stream(self._rank_and_world, options)
            else:
                yield from self._read_by_index(options)
        finally:
            self._is_iterating = False
            self._plans = None

    def _read_by_index(self, options: dict[str, Any]) -> Iterator[Share]:
        """Load this rank's share of each batch through torch's DataLoader.

        1. Its batch sampler, `plans`, calls `plan` for each batch. With prefetching, that is ahead of the training.
        2. A plan has a list of *keys* for each micro-batch. A sample's key is (epoch, index, number for its seed).
        3. SeededDataset seeds and loads the sample of each key, and collates each micro-batch.
        4. When DataLoader yields the result, `plans.pop_oldest()` returns the plan that belongs to it.
        """
        self._plans = plans = Plans(self.plan, self._ordinal_done)
        dataset: Any = SeededDataset(self.dataset, self.seed, self._collate)
        batches: DataLoader[Any] = DataLoader(dataset, batch_sampler=plans, **options)
        for micro_batches in batches:
            plan = plans.pop_oldest()
            self._ordinal_done = plan.batch_id.ordinal
            if self._sampler is not None:
                # The batches up to this one are consumed, so a save no longer needs their indices.
                progress = self._sampler_progress
                progress.planned_indices = {
                    ordinal: indices
                    for ordinal, indices in progress.planned_indices.items()
                    if ordinal > self._ordinal_done
                }
                self.digest = crc32(str(plan.batch_id).encode(), self.digest)
            share = self._share(plan.batch_id, micro_batches, plan.cut.weights, plan.cut.samples, plan.skipped)
            yield replace(share, indices=[index for keys in plan.keys for _, index, _ in keys])

    def _read_stream(self, rank_and_world: tuple[int, int], options: dict[str, Any]) -> Iterator[Share]:
        """Read a stream. DistributedStream forms the batches, perhaps in a worker, so each brings its position."""
        config = StreamConfig(
            seed=self.seed,
            global_batch=self.global_batch,
            micro_batch=self.micro_batch,
            drop_last=self.drop_last,
            place=rank_and_world,
            max_epochs=self._epochs,
            quarantined=self._quarantined,
            name=self._batch_index().make_batch_id,
            collate=self._collate,
        )
        stream = DistributedStream(self.dataset, config, self._ordinal_done, self._ended_epochs)
        for batch_id, skipped, micro, weights, samples, ended, digest in DataLoader(stream, batch_size=None, **options):
            self.digest = crc32(b"%d" % digest, self.digest)
            self._ordinal_done = batch_id.ordinal
            self._ended_epochs = ended
            yield self._share(batch_id, micro, weights, samples, skipped)

    def _share(
        self, batch_id: BatchId, micro_batches: list[Any], weights: list[float], samples: int, skipped: list[BatchId]
    ) -> Share:
        data = micro_batches[0] if self.micro_batch is None else micro_batches
        return Share(
            batch_id,
            data,
            parts=micro_batches,
            part_weights=weights,
            samples=samples,
            weight=sum(weights),
            skipped=skipped,
        )

    # Which samples a batch has

    def plan(self, after: int) -> BatchPlan | None:
        """Plan the first batch after `after` that is not quarantined. Return None if the data is exhausted."""
        if self._rank_and_world is None:
            raise UsageError("this Loader is not attached to a rank", "pass it to Session(data=loader)")

        batches = self._batch_index()
        skipped = []
        ordinal = after
        while True:
            ordinal += 1
            span = batches.span(ordinal)  # the batch's epoch, and its start and size within that epoch
            if self._epochs is not None and span.epoch >= self._epochs:
                return None
            # A sampler may give other indices each time, so it is asked only once for each batch.
            indices = self._sampler_progress.planned_indices.get(ordinal) or batches.indices_in(span)
            if self._sampler is not None:
                self._sampler_progress.planned_indices[ordinal] = indices
            batch_id = batches.make_batch_id(span.epoch, ordinal, indices)
            is_quarantined = self._quarantined and batch_id.is_in(self._quarantined)
            if not is_quarantined:
                break
            skipped.append(batch_id)

        # This rank's micro-batches are (start, stop) ranges of the global batch. With 8 samples, 2 ranks and a
        # micro-batch of 2, rank 1 gets (4, 6) and (6, 8).
        rank_cut = split_global_batch(len(indices), *self._rank_and_world, self.micro_batch)
        # A sample's augmentation is normally seeded by its index. But a sampler may repeat an index within an epoch,
        # and each repeat needs another seed, so there the position in the epoch is used.
        seed_numbers = range(span.start, span.start + span.size) if self._kind == "sampler" else indices
        keys = [(span.epoch, index, number) for index, number in zip(indices, seed_numbers, strict=True)]
        # An empty micro-batch must still join the step's collectives, so it gets one sample with weight 0.
        return BatchPlan(batch_id, skipped, rank_cut, [keys[start:stop] or keys[:1] for start, stop in rank_cut.ranges])

    def upcoming(self) -> BatchId | None:
        """Return the id of the next batch without reading it, or None if the data is exhausted.

        The id is wrong if a stream's epoch ends with an incomplete batch. The yielded Share has the correct one.
        """
        if self._kind == "stream":
            return self._upcoming_of_stream()
        plan = self.plan(self._ordinal_done) if self._plans is None else self._plans.peek_next()
        return plan.batch_id if plan is not None else None

    def _upcoming_of_stream(self) -> BatchId | None:
        if self._epochs is not None and len(self._ended_epochs) >= self._epochs:
            return None
        ordinal = self._ordinal_done + 1
        while (batch_id := self.batch_id(ordinal)).is_in(self._quarantined):
            ordinal += 1
        return batch_id

    def _batch_index(self) -> BatchIndex:
        """Return the table that maps an ordinal to its epoch, its samples and its id. It is built on first use."""
        if self._cached_batch_index is None:
            self._cached_batch_index = self._build_batch_index()
        return self._cached_batch_index

    def _build_batch_index(self) -> BatchIndex:
        # `order` supplies each epoch's order of indices. Without it, BatchIndex computes that from `facts` below.
        order: Epochs | None = None
        shards: list[int] = []
        if self._kind == "sampler":
            order = samplers.epochs_of(self._sampler, len(self.dataset), self.seed)
            self._sampler_progress.materialized_order = order if isinstance(order, samplers.MaterializedOrder) else None
            samples = order.size
        elif self._kind == "shards":
            samples = len(self.dataset)
            shards = self.dataset.lengths
        elif self._kind == "stream":
            samples = 0  # an epoch's length is known only once it has ended
        elif self.shuffle and len(self.dataset):
            order = CachedShuffle(len(self.dataset), self.seed)
            samples = order.size
        else:
            samples = len(self.dataset)

        facts = DataFacts(
            kind=self._kind,
            fingerprint=self.fingerprint(),
            seed=self.seed,
            global_batch=self.global_batch,
            drop_last=self.drop_last,
            shuffle=self.shuffle,
            samples=samples,
            shards=shards,
        )
        return BatchIndex(facts, order)

    def indices(self, ordinal: int) -> list[int]:
        """Return the sample indices of global batch `ordinal` (from 1).

        For a stream, they are positions in the epoch.
        """
        return self._updated_batch_index().indices(ordinal)

    def batch_id(self, ordinal: int) -> BatchId:
        """Return the id of global batch `ordinal` (from 1), which is the same at any world size."""
        return self._updated_batch_index().name(ordinal)

    def _updated_batch_index(self) -> BatchIndex:
        """Return the BatchIndex, updated with a stream's known epoch lengths."""
        return BatchIndex(self.facts()) if self._kind == "stream" else self._batch_index()

    # Saving

    @property
    def done(self) -> int:
        """The number of the last global batch that was yielded."""
        return self._ordinal_done

    def cursor(self, done: int | None = None) -> DataCursor:
        """Return the position to checkpoint: after batch `done`, or by default the current one."""
        done = self._ordinal_done if done is None else done
        next_span = self._updated_batch_index().span(done + 1)
        return {
            "ordinal": done,
            "epoch": next_span.epoch,
            "offset": next_span.start,
            "seed": self.seed,
            "data": self.facts().to_dict(),
        }

    def sampler_state(self) -> dict[str, Any]:
        """The sampler's state, and the indices already drawn from it. Requires `attach`."""
        return {"identity": self._identity(), **self._sampler_progress.state_dict()}

    def load_sampler_state(self, state: dict[str, Any]) -> None:
        """Restore the result of `sampler_state`. It is ignored if the data has changed (see --allow-changed)."""
        if state["identity"] == self._identity():
            self._sampler_progress.load_state_dict(state)

    def _identity(self) -> list[Any]:
        return [self.fingerprint(), self.order, self.seed, self.global_batch, self._batch_index().facts.samples]

    # Describing the data

    @calls_script
    def __len__(self) -> int:
        """Return the number of global batches per epoch. Raises TypeError for a stream."""
        cursor = self._batch_index().cursor
        if isinstance(cursor, StreamCursor):
            raise TypeError("len() is not defined for a streaming dataset")
        return cursor.batches

    @property
    def seed(self) -> int:
        return self._seed or 0

    @property
    def kind(self) -> str:
        """`samples`, `shards`, `sampler` or `stream`."""
        return self._kind

    @property
    def sampler(self) -> Any:
        return self._sampler

    def components(self) -> dict[str, Any]:
        """The user's objects that produce the batches, by argument name."""
        return {"dataset": self._user_dataset, "collate_fn": self._collate, "sampler": self._sampler}

    @property
    def order(self) -> str:
        """A description of the sample order. Checkpoints store and compare it, so its wording must not change."""
        ordering = "shuffled" if self.shuffle else "as it lies"
        if self._sampler is not None:
            ordering = type(self._sampler).__qualname__
        seed_suffix = f", seed {self._seed_argument}" if self._seed_argument is not None else ""
        return f"{self._kind}, {ordering}, {'whole batches' if self.drop_last else 'short batches too'}{seed_suffix}"

    @property
    def epochs_ended(self) -> int:
        """The number of completed epochs of a stream."""
        return len(self._ended_epochs)

    def remarks(self) -> list[str]:
        """Return warnings about the cost of the sampler."""
        return (
            samplers.cost_warnings(self._sampler, self._batch_index().facts.samples) if self._kind == "sampler" else []
        )

    def fingerprint(self) -> str:
        """Identify the data by the dataset's `fingerprint()`, or else by its class and length."""
        if self._fingerprint is None:  # cached, because it may be expensive
            dataset_fingerprint = getattr(self._user_dataset, "fingerprint", None)
            dataset_class = type(self._user_dataset)
            length = "stream" if self._kind == "stream" else len(self.dataset)
            self._fingerprint = (
                str(dataset_fingerprint())
                if callable(dataset_fingerprint)
                else f"{dataset_class.__module__}.{dataset_class.__qualname__}:{length}"
            )
        return self._fingerprint

    def facts(self) -> DataFacts:
        """Return the parameters that determine the batches."""
        return replace(self._batch_index().facts, ended=self._ended_epochs, skip=sorted(self._quarantined))


def _check_int(name: str, value: Any, at_least: int | None = 1) -> int:
    """Validate an integer argument and convert it to a JSON-serializable int. Raises UsageError."""
    try:
        number = index(value)
    except TypeError:
        raise UsageError(f"{name} must be an integer, not {value!r}") from None
    if at_least is not None and number < at_least:
        raise UsageError(f"{name} must be at least {at_least}, not {number}")
    return number


def _check_options(options: dict[str, Any]) -> None:
    """Raise UsageError for the arguments of DataLoader that a Loader does not support."""
    if not options.get("in_order", True):
        raise UsageError("in_order=False is not supported", "remove it: exact resume requires a fixed batch order")
    clash = _RESERVED_OPTIONS & options.keys()
    if clash:
        raise UsageError(f"Loader does not take {', '.join(sorted(clash))}", "use global_batch and sampler")
