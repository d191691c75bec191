"""Names the batches of a script's own DataLoader, and shows and records them. It changes nothing about a read.

The hooks see when a batch is *read*, which is not always when it is used:

- Trainer reads all micro-batches of a step before it computes. So batches that arrive with no computation between them
  form one batch. Autograd's node counter and the optimizer's steps tell whether anything was computed.
- A prefetcher hands out each batch only after reading the next. `ReadAhead` finds out how far ahead it is.

During a read, the rank shows the batch that it waits for, and afterwards the one that the script has received. A
stream's batch has no name until it has arrived.

To *show* a batch is to put its id into the heartbeat and the log, so that a crash or a hang can be blamed on it. To
*record* it is to write its samples and its step to the rank's file of batches. A *pass* is one iteration over a loader.

Each read goes through three classes. `BatchNamer` names the batch, `ReadAhead` says which batch the script gets in
return, and `ReceivedBatches` shows and records that batch.
"""

import dis
import inspect
import sys
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from types import FrameType
from typing import Any, Final

import torch
from torch.utils.data import IterableDataset

from zrun.core.batches.batch_id import BatchId
from zrun.core.hooks.dynamo import Observation
from zrun.core.hooks.patches import Patches
from zrun.watch.observers import Observers
from zrun.watch.pytorch.batch_names import NamedBatch, name_indexed_batch, name_stream_batch
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.step_data import StepData
from zrun.watch.steps import reads
from zrun.watch.steps.optimizers import optimizer_steps_of
from zrun.watch.steps.reads import PassRecord, ReadListener
from zrun.watch.steps.training import training_of

_MAX_AHEAD: Final = 2
_MAX_PARTS: Final = 1024
"""The most micro-batches in one batch. A script that reads more without computing is taken to be skipping them."""
_CALLER_DEPTH: Final = 32
"""How many frames are searched for the caller of a read. A captured loop reads from deep inside zrun."""
_LIGHTNING: Final = ("lightning.pytorch", "pytorch_lightning")
_PASSING_ON: Final = (
    "zrun.",
    "tqdm.",
    "torchdata.stateful_dataloader.",
    *(f"{package}.utilities.combined_loader" for package in _LIGHTNING),
)
"""Modules that hand each batch on at once."""
_FETCHERS: Final = tuple(f"{package}.loops.fetchers" for package in _LIGHTNING)


class ReadAhead:
    """Finds out which of the batches that one pass has read the script has received.

    A *burst* is a run of reads with no computation between them. A prefetcher that is `ahead` by n batches shows as a
    first burst of n + 1 reads, followed by single reads. Until the second burst has ended, `ahead` is None, and every
    batch that the script may have received is named.

    For example, by the lengths of the bursts:

        1, 1, 1    ahead = 0    an ordinary loop
        2, 1, 1    ahead = 1    a prefetcher, whose read of batch 3 hands out batch 2
        2, 2, 2    ahead = 0    two micro-batches in each step
        9, 1, 1    ahead = 0    too many for a prefetcher, so the script has skipped batches
    """

    def __init__(self, name: str) -> None:
        self.ahead: int | None = None
        self.dropped = 0
        """How many more batches the caller reads only to skip them."""
        self.name = name
        """The name of the pass in the record of batches."""
        self._recent: deque[NamedBatch | None] = deque(maxlen=_MAX_AHEAD + 1)
        self._bursts: list[int] = []
        """The number of reads in each burst so far."""
        self._computed: object = None

    def received(self, batch: NamedBatch | None, computed: object) -> list[NamedBatch]:
        """Count a read, and return the batches that it gives to the script.

        `batch` is None for the read that finds the end. `computed` is a value that changes with each computation.
        """
        if self.dropped:
            self.dropped -= 1
            return []

        self._recent.append(batch)
        if self.ahead is None:
            if computed != self._computed:
                self._computed = computed
                self._bursts.append(0)
            self._bursts[-1] += 1
            first_burst, *later_bursts = self._bursts
            # No prefetcher: the first burst is too long or is a single read, or the second burst has several reads.
            if first_burst > _MAX_AHEAD + 1 or (later_bursts and (first_burst == 1 or later_bursts[0] > 1)):
                self.ahead = 0
            elif len(later_bursts) > 1:
                # A third burst has begun, so the second was a single read.
                self.ahead = first_burst - 1
            else:
                # Still undecided, so name every batch that the script may have received.
                count = first_burst if later_bursts else 1
                return [candidate for candidate in list(self._recent)[-count:] if candidate is not None]

        handed_out = self._recent[-1 - self.ahead] if len(self._recent) > self.ahead else None
        return [] if handed_out is None else [handed_out]


class ReceivedBatches:
    """Keeps the rank's batch id and its record up to date. Batches with no computation between them share one id."""

    def __init__(self, rank: RankContext) -> None:
        self.for_all_ranks: list[NamedBatch] | None = None
        """While Accelerate reads for all ranks, this takes the batches, because they are not this rank's own."""
        self._rank = rank
        self._training = training_of(rank)
        self._optimizers = optimizer_steps_of(rank)
        self._current_id: BatchId | None = None
        """The id of the batch that the script works on, which combines `_micro_batch_count` micro-batches."""
        self._data = rank.part(StepData)
        self._micro_batch_count = 0
        self._new_pass = ""
        """The latest pass, until the script trains on it."""
        self._pass_count = 0
        self._computed: object = None

    @contextmanager
    def dropping(self) -> Iterator[None]:
        """Have the batches that the block reads ignored, by collecting them in a list that is thrown away.

        It is for reads that bypass the script's wrappers, and so say nothing about how far those read ahead.
        """
        self.for_all_ranks = []
        try:
            yield
        finally:
            self.for_all_ranks = None

    def name_pass(self, dataset: Any) -> str:
        """Return the name of a new pass in the record of batches: "[its number,dataset size,world size]"."""
        self._pass_count += 1
        size = 0
        if not isinstance(dataset, IterableDataset):  # a stream may read all its data to find its length
            with suppress(Exception):  # with a sampler of its own, it needs no length
                size = len(dataset)
        self._new_pass = f"[{self._pass_count},{size},{self._rank.world_size}]"
        return self._new_pass

    def computed(self) -> object:
        """Return a value that changes with each computation."""
        return torch.autograd._get_sequence_nr(), self._optimizers.calls  # type: ignore[attr-defined]  # noqa: SLF001

    def add(self, batches: list[NamedBatch], pass_name: str, *, training: bool, ends_pass: bool = False) -> None:
        """Show and record the batches that a read has given to the script.

        They join the current batch if they are further micro-batches of it, and otherwise begin a new one. Batches that
        are only read to return a resumed loader to its position (`rereading`) are left out.
        """
        computed = self.computed()
        is_full = self._micro_batch_count >= _MAX_PARTS
        ends_current_batch = not training or computed != self._computed or is_full or (ends_pass and not batches)
        if ends_current_batch:
            self._current_id = None
            self._micro_batch_count = 0
            self._data.release()
            self._computed = computed if training else None

        if self._rank.rereading:
            batches = []
        for batch in batches:
            self._use(batch, pass_name, training=training)
        self._rank.show_batch(self._current_id)

    def skip_computation(self) -> None:
        """Keep the next batch apart from the current one, although nothing is computed between them."""
        self._computed = None

    def _use(self, batch: NamedBatch, pass_name: str, *, training: bool) -> None:
        """Add a micro-batch to the current batch, and record it."""
        rank = self._rank
        # A single batch keeps its own id. Each further micro-batch is hashed together with the id so far.
        parts = () if self._current_id is None else (str(self._current_id), batch.name)
        self._current_id = BatchId.of_content("+".join(parts)) if parts else batch.id
        self._micro_batch_count += 1
        if rank.heartbeat is None:
            return

        step = max(rank.heartbeat.completed(), self._training.step) + 1  # they differ in a resume's first step
        if training:
            if pass_name == self._new_pass:
                self._new_pass = ""
                self._data.begin_epoch(step)
            self._data.add(step, batch.samples, batch.stream.number if batch.stream is not None else None)

        if rank.batch_record is None:
            return
        if batch.stream is not None:
            rank.batch_record.write(batch.name, stream=batch.stream)
        if training:
            rank.batch_record.write(
                str(self._current_id) if parts else batch.name, parts=parts, step=step, of=pass_name
            )


class BatchNamer:
    """Follows the iterators that the training thread reads, and passes their batches to `ReceivedBatches`.

    steps/reads.py calls it in each `next(iterator)`, with a `record` of the pass:

    1. `read` runs up to its `yield`. With workers, `record.in_workers` has their outstanding requests, so the awaited
       batch's `record.indices` are known already, and it is shown.
    2. torch takes indices from the sampler, and `request` is called. Without workers, the batch is shown only now.
    3. torch loads or receives the batch, and the `yield` returns (batch, exception). A stream's batch is named now.
    4. `_end` shows what the script gets, which behind a prefetcher is an earlier batch.
    """

    def __init__(self, observers: Observers) -> None:
        self._rank = observers.rank
        self._training = observers.training
        self._guard = observers.guard
        self._received = observers.rank.part(ReceivedBatches)
        self._data = observers.rank.part(StepData)
        self._indices: Any = None
        """The indices from which `_reading` was named."""
        self._reading: NamedBatch | None = None
        self._is_in_stream = False
        """The rank reads a stream. A loader inside that stream gives its batches to it, and not to the script."""

    def request(self, iterator: Any, record: PassRecord, indices: Any) -> Any:
        """Show the batch that the rank is about to load itself. A worker's is shown when the script asks for it."""
        if record.in_training_thread and not (self._rank.names_batches or record.in_workers or record.is_stream):
            self._show_awaited(iterator, record.indices)
        return indices

    def _show_awaited(self, iterator: Any, indices: Any) -> None:
        """Name the batch with these indices, keep it as `_reading`, record its samples, and show it."""
        batch = name_indexed_batch(iterator._dataset, indices)  # noqa: SLF001
        self._indices = indices
        self._reading = batch
        if batch is not None and self._rank.batch_record is not None:
            self._rank.batch_record.write(batch.name, samples=batch.samples)
        self._rank.show_batch(batch.id if batch is not None else None)

    def read(self, iterator: Any, record: PassRecord) -> Observation:
        """Show the batch that the rank waits for, and afterwards the one that the script has received."""
        if self._rank.names_batches:
            self._guard.disabled = True  # a Session names them from now on
            return
        if not record.in_training_thread or self._is_in_stream:
            return

        self._indices = None
        self._reading = None
        if record.in_workers or record.is_stream:
            self._show_awaited(iterator, record.indices)

        self._is_in_stream = record.is_stream
        self._data.is_reading = True
        content, error = yield
        self._is_in_stream = False

        if record.is_stream and error is None:
            # zrun's seek sets the iterator's count, and so does that of a StatefulDataLoader.
            self._reading = name_stream_batch(iterator._num_yielded, content)  # noqa: SLF001
        elif record.indices is not self._indices:  # workers that deliver out of order, or a loader inside the dataset
            self._show_awaited(iterator, record.indices)
        if error is None or isinstance(error, StopIteration):  # otherwise the batch that failed stays shown
            self._data.is_reading = False
            self._end(iterator, record, ends_pass=error is not None)

    def _end(self, iterator: Any, record: PassRecord, *, ends_pass: bool) -> None:
        """After a read, work out which batches the script has received, and pass those on."""
        received_batches = self._received
        if received_batches.for_all_ranks is not None:
            if self._reading is not None:
                received_batches.for_all_ranks.append(self._reading)
            return
        # `parts` holds each listener's own state for the pass, under that state's class.
        if ReadAhead not in record.parts:
            if self._reading is None and record.indices is None:
                self._rank.show_batch(None)
                return
            record.parts[ReadAhead] = ReadAhead(received_batches.name_pass(iterator._dataset))  # noqa: SLF001

        read_ahead = record.parts[ReadAhead]
        training = not (record.is_evaluation or self._rank.rereading)
        if read_ahead.ahead is None:
            _learn_from_caller(read_ahead)
        if not training and read_ahead.ahead is None:
            read_ahead.ahead = 0  # an evaluation's computations cannot be seen

        handed_out = read_ahead.received(self._reading, received_batches.computed())
        received_batches.add(handed_out, read_ahead.name, training=training, ends_pass=ends_pass)
        if ends_pass and training:
            for listener in self._training.epoch_listeners:
                listener()


def _learn_from_caller(reader: ReadAhead) -> None:
    """Set by how many batches the caller reads ahead, if it is a known loader or a plain `for` loop."""
    frame = sys._getframe(1)  # noqa: SLF001
    for _ in range(_CALLER_DEPTH):
        module = frame.f_globals.get("__name__", "")
        if not module.startswith(_PASSING_ON) or frame.f_back is None:
            break
        frame = frame.f_back
    else:
        return

    caller = (module, frame.f_code.co_name)
    if _is_plain_loop(frame):
        reader.ahead = 0
    elif caller == ("accelerate.data_loader", "__iter__"):
        reader.ahead = 1
        reader.dropped = getattr(frame.f_locals.get("self"), "skip_batches", 0)
    elif caller == ("accelerate.data_loader", "_fetch_batches"):
        # Rank 0 reads for all ranks, and the hooks of dispatched_batches.py are not following it. This value is
        # beyond the batches that ReadAhead remembers, so that none is named.
        reader.ahead = _MAX_AHEAD + 1
    elif module in _FETCHERS and hasattr(fetcher := frame.f_locals["self"], "prefetch_batches"):
        # Lightning prefetches only from a loader without a length.
        reader.ahead = fetcher.prefetch_batches if fetcher.length is None else 0


def _is_plain_loop(frame: FrameType) -> bool:
    """Return whether a `for` reads the batch. Its first burst is longer only if it skips batches after a resume."""
    code = frame.f_code
    return not code.co_flags & inspect.CO_GENERATOR and code.co_code[frame.f_lasti] == dis.opmap["FOR_ITER"]


def install(patches: Patches, rank: RankContext) -> None:
    observers = Observers(patches, rank)
    namer = BatchNamer(observers)
    reads.listen(patches, rank, ReadListener(observers.guard, request=namer.request, observe=namer.read))
