"""Names the batches of a script's own map-style DataLoader by their samples. It changes nothing about a read.

The hooks see when a batch is *read*, which is not always when it is used:

- Trainer reads all micro-batches of a step before it computes. So batches that arrive with no computation between them
  form one batch. Autograd's node counter and the optimizer's steps tell whether anything was computed.
- A prefetcher hands out each batch only after reading the next. `ReadAhead` finds out how far ahead it is.

During a read, the rank shows the batch that it waits for, and afterwards the one that the script has received.
"""

import dis
import inspect
import sys
from collections import deque
from contextlib import suppress
from types import FrameType
from typing import Any, Final, NamedTuple

import torch

from zrun.core.batches.batch_id import BatchId
from zrun.core.hooks.dynamo import Observation
from zrun.core.hooks.patches import Patches
from zrun.watch.objects.indices import describe_indices
from zrun.watch.observers import Observers
from zrun.watch.rank.context import RankContext
from zrun.watch.steps import reads
from zrun.watch.steps.reads import PassRecord, ReadListener

_MAX_AHEAD: Final = 2
_MAX_PARTS: Final = 1024
"""A script that reads more batches in a row skips them."""
_CALLER_DEPTH: Final = 32
"""A captured loop reads its skipped batches from deep inside zrun."""
_PASSING_ON: Final = ("zrun.", "tqdm.")
"""Modules that hand each batch on at once."""
_LEADS: Final = {
    ("accelerate.data_loader", "__iter__"): 1,
    ("accelerate.data_loader", "_fetch_batches"): _MAX_AHEAD + 1,  # reads for all ranks, so no batch is named
}


class NamedBatch(NamedTuple):
    """A batch's id, and the samples from which that is derived."""

    id: BatchId
    name: str
    """The id as text."""
    samples: str
    """The indices, as a list in JSON."""


class ReadAhead:
    """Finds out which of the batches that one pass has read the script has received.

    A *burst* is a run of reads with no computation between them. A prefetcher that is `ahead` by n batches shows as a
    first burst of n + 1 reads, followed by single reads. Until the second burst has ended, `ahead` is None, and every
    batch that the script may have received is named.
    """

    def __init__(self, name: str) -> None:
        self.ahead: int | None = None
        self.name = name
        """The name of the pass in the record of batches."""
        self._recent: deque[NamedBatch | None] = deque(maxlen=_MAX_AHEAD + 1)
        self._bursts: list[int] = []
        self._computed: object = None

    def received(self, batch: NamedBatch | None, computed: object) -> list[NamedBatch]:
        """Count a read, also the one that finds the end. Return the batches that it gives to the script."""
        self._recent.append(batch)
        if self.ahead is None:
            if computed != self._computed:
                self._computed = computed
                self._bursts.append(0)
            self._bursts[-1] += 1
            first, *later = self._bursts
            if first > _MAX_AHEAD + 1 or (later and (first == 1 or later[0] > 1)):
                self.ahead = 0
            elif len(later) > 1:
                self.ahead = first - 1
            else:
                return [one for one in list(self._recent)[-first if later else -1 :] if one is not None]
        given = self._recent[-1 - self.ahead] if len(self._recent) > self.ahead else None
        return [] if given is None else [given]


class BatchNamer:
    """Follows the iterators that the training thread reads, and keeps the rank's batch id and record up to date."""

    def __init__(self, observers: Observers) -> None:
        self._rank = observers.rank
        self._training = observers.training
        self._optimizers = observers.optimizers
        self._guard = observers.guard
        self._indices: Any = None
        """The indices from which `_reading` was named."""
        self._reading: NamedBatch | None = None
        self._used: BatchId | None = None
        self._parts = 0
        self._passes = 0
        self._computed: object = None

    def request(self, batches: Any, record: PassRecord, indices: Any) -> Any:
        """Show the batch that the rank is about to load itself. A worker's is shown when the script asks for it."""
        if record.in_training_thread and not (self._rank.names_batches or record.in_workers or record.is_stream):
            self._wait_for(batches, record.indices)
        return indices

    def _wait_for(self, batches: Any, indices: Any) -> None:
        samples = None if indices is None else describe_indices(indices)
        kind = type(batches._dataset).__name__  # noqa: SLF001
        batch = None
        if samples is not None:
            batch_id = BatchId.of_content(f"{kind}{samples}")
            batch = NamedBatch(batch_id, str(batch_id), samples)
        self._indices = indices
        self._reading = batch
        if batch is not None and self._rank.batch_record is not None:
            self._rank.batch_record.write(batch.name, samples=batch.samples)
        self._rank.show_batch(batch.id if batch is not None else None)

    def read(self, batches: Any, record: PassRecord) -> Observation:
        """Show the batch that the rank waits for, and afterwards the one that the script has received."""
        if self._rank.names_batches:
            self._guard.disabled = True  # a Session names them from now on
            return
        if not record.in_training_thread:
            return
        self._indices = None
        self._reading = None
        if record.in_workers:
            self._wait_for(batches, record.indices)
        _, error = yield
        if record.indices is not self._indices:  # workers that deliver out of order, or a loader inside the dataset
            self._wait_for(batches, record.indices)
        if ReadAhead not in record.parts and record.indices is not None:
            self._passes += 1
            size = 0
            with suppress(Exception):  # with a sampler of its own, it needs no length
                size = len(batches._dataset)  # noqa: SLF001
            record.parts[ReadAhead] = ReadAhead(f"[{self._passes},{size},{self._rank.world_size}]")
        if ReadAhead not in record.parts:
            self._rank.show_batch(None)
        elif error is None or isinstance(error, StopIteration):  # otherwise the batch that failed stays shown
            self._end(record, error)

    def _end(self, record: PassRecord, error: StopIteration | None) -> None:
        rank = self._rank
        reader = record.parts[ReadAhead]
        if reader.ahead is None:
            reader.ahead = _known_lead()
        training = not (record.is_evaluation or rank.rereading)
        computed = (torch.autograd._get_sequence_nr(), self._optimizers.calls)  # type: ignore[attr-defined]  # noqa: SLF001
        if not training and reader.ahead is None:
            reader.ahead = 0  # an evaluation's computations cannot be seen
        given = reader.received(self._reading, computed)
        if not training or computed != self._computed or self._parts >= _MAX_PARTS or (error and not given):
            self._used = None
            self._parts = 0
            self._computed = computed if training else None
        for batch in given:
            self._use(batch, reader, training=training)
        rank.show_batch(self._used)
        if error and training:
            for listener in self._training.epoch_listeners:
                listener()

    def _use(self, batch: NamedBatch, reader: ReadAhead, *, training: bool) -> None:
        rank = self._rank
        parts = () if self._used is None else (str(self._used), batch.name)
        self._used = BatchId.of_content("+".join(parts)) if parts else batch.id
        self._parts += 1
        if training and rank.batch_record is not None and rank.heartbeat is not None:
            step = max(rank.heartbeat.completed(), self._training.step) + 1  # they differ in a resume's first step
            rank.batch_record.write(str(self._used) if parts else batch.name, parts=parts, step=step, of=reader.name)


def _known_lead() -> int | None:
    """Return by how many batches the caller reads ahead, if it is a known loader or a plain `for` loop."""
    frame = sys._getframe(1)  # noqa: SLF001
    for _ in range(_CALLER_DEPTH):
        module = frame.f_globals.get("__name__", "")
        if not module.startswith(_PASSING_ON) or frame.f_back is None:
            return 0 if _is_plain_loop(frame) else _LEADS.get((module, frame.f_code.co_name))
        frame = frame.f_back
    return None


def _is_plain_loop(frame: FrameType) -> bool:
    """Return whether a `for` reads the batch. Its first burst is longer only if it skips batches after a resume."""
    code = frame.f_code
    return not code.co_flags & inspect.CO_GENERATOR and code.co_code[frame.f_lasti] == dis.opmap["FOR_ITER"]


def install(patches: Patches, rank: RankContext) -> None:
    observers = Observers(patches, rank)
    namer = BatchNamer(observers)
    reads.listen(patches, rank, ReadListener(observers.guard, request=namer.request, observe=namer.read))
