"""Shows and records the batches that the script has received from its own DataLoader.

To *show* a batch is to put its id into the heartbeat and the log, so that a crash or a hang can be blamed on it. To
*record* it is to write its samples and its step to the rank's file of batches.

Trainer reads all micro-batches of a step before it computes, so a fault may be due to any of them. Batches that arrive
with no computation between them therefore form one batch.
"""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final, NamedTuple

import torch
from torch.utils.data import IterableDataset

from zrun.core.batches.batch_id import BatchId
from zrun.watch.pytorch.batch_names import NamedBatch
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.step_data import StepData
from zrun.watch.steps.optimizers import optimizer_steps_of
from zrun.watch.steps.training import training_of

_MAX_MICRO_BATCHES: Final = 1024
"""The most micro-batches in one batch. A script that reads more without computing is taken to be skipping them."""


class _StepStart(NamedTuple):
    pass_name: str
    computation_counts: object


class ReceivedBatches:
    """Keeps the rank's batch id and its record up to date. Batches with no computation between them share one id."""

    def __init__(self, rank: RankContext) -> None:
        self.diverted_batches: list[NamedBatch] | None = None
        """While this is a list, reads go there and are not shown, as when Accelerate has rank 0 read for all ranks."""
        self._rank = rank
        self._training = training_of(rank)
        self._optimizers = optimizer_steps_of(rank)
        self._current_id: BatchId | None = None
        """The id of the batch that the script works on, which combines `_micro_batch_count` micro-batches."""
        self._data = rank.part(StepData)
        """What an error report says about the step's samples."""
        self._micro_batch_count = 0
        self._pass_awaiting_training = ""
        """The name of the latest pass. It is cleared at that pass's first training batch, which begins an epoch."""
        self._pass_count = 0
        self._counts_at_batch_start: object = None
        """The `computation_counts` when the current batch began. None if no further micro-batch may join it."""
        self._recorded_step = 0
        self._step_start: _StepStart | None = None
        """Set if a pass has given a step its first batch, until another pass gives a training batch."""

    @contextmanager
    def ignoring_batches(self) -> Iterator[None]:
        """Have the batches that the block reads ignored, by collecting them in a list that is thrown away.

        zrun uses it when it reads a loader itself, to bring a resumed stream back to its saved position.
        """
        self.diverted_batches = []
        try:
            yield
        finally:
            self.diverted_batches = None

    def name_pass(self, dataset: Any) -> str:
        """Return the name of a new pass in the record of batches: "[its number,dataset size,world size]"."""
        self._pass_count += 1
        size = 0
        if not isinstance(dataset, IterableDataset):  # a stream may read all its data to find its length
            with suppress(Exception):  # with a sampler of its own, it needs no length
                size = len(dataset)
        self._pass_awaiting_training = f"[{self._pass_count},{size},{self._rank.world_size}]"
        return self._pass_awaiting_training

    def computation_counts(self) -> object:
        """Return the counts of autograd's nodes and of the updates. If both are as before, nothing was computed."""
        return torch.autograd._get_sequence_nr(), self._optimizers.step_call_count  # type: ignore[attr-defined]  # noqa: SLF001

    def add(self, batches: list[NamedBatch], pass_name: str, *, training: bool, ends_pass: bool = False) -> None:
        """Show and record the batches that a read has given to the script.

        They join the current batch if they are further micro-batches of it, and otherwise begin a new one.
        """
        counts = self.computation_counts()
        # An evaluation creates no autograd nodes, so equal counts say nothing there, and each of its reads is a batch.
        is_same_computation = training and counts == self._counts_at_batch_start
        is_full = self._micro_batch_count >= _MAX_MICRO_BATCHES
        # The loader has ended and no prefetcher has a batch left, so a later fault must not be blamed on the last one.
        is_exhausted = ends_pass and not batches
        if is_full or is_exhausted or not is_same_computation:
            self._current_id = None
            self._micro_batch_count = 0
            self._data.release()
            self._counts_at_batch_start = counts if training else None

        # A resume reads batches only to return the loader to its position. The script does not train on those.
        if self._rank.is_replaying_batches:
            batches = []
        for batch in batches:
            self._add_micro_batch(batch, pass_name, training=training)
        self._rank.show_batch(self._current_id)

    def note_evaluation(self, pass_name: str) -> None:
        """Call at each read for an evaluation. Withdraw the batches of its pass, unless the script has trained on one.

        A script that enters eval mode for each batch, as Ignite's examples do, reads the first one before that.
        """
        start = self._step_start
        if start is None or start.pass_name != pass_name:
            return
        self._step_start = None
        if start.computation_counts == self.computation_counts() and self._rank.batch_record is not None:
            self._rank.batch_record.withdraw(self._recorded_step)
            self._recorded_step = 0

    def skip_computation(self) -> None:
        """Keep the next batch apart from the current one, although nothing is computed between them."""
        self._counts_at_batch_start = None

    def _add_micro_batch(self, batch: NamedBatch, pass_name: str, *, training: bool) -> None:
        """Add a micro-batch to the current batch, and record it."""
        rank = self._rank
        parts: tuple[str, ...] = ()
        if self._current_id is None:
            self._current_id = batch.id
        else:  # each further micro-batch is hashed together with the id so far
            parts = (str(self._current_id), batch.name)
            self._current_id = BatchId.of_content("+".join(parts))
        self._micro_batch_count += 1
        if rank.heartbeat is None:
            return

        # The batch is for the step after the last completed one. The two counters differ only in a resume's first step.
        step = max(rank.heartbeat.completed_step(), self._training.step) + 1
        if training:
            if pass_name == self._pass_awaiting_training:
                self._pass_awaiting_training = ""
                self._data.begin_epoch(step)
                if step != self._recorded_step:
                    self._step_start = _StepStart(pass_name, self.computation_counts())
            if self._step_start is not None and self._step_start.pass_name != pass_name:
                self._step_start = None
            self._recorded_step = step
            self._data.add(step, batch.samples, batch.stream.number if batch.stream is not None else None)

        if rank.batch_record is None:
            return
        # A streamed batch gets an entry with its place in the stream. A training batch gets one with its step, and with
        # the two `parts` of a combined id, so that the id can be traced back to its micro-batches.
        if batch.stream is not None:
            rank.batch_record.write(batch.name, stream=batch.stream)
        if training:
            rank.batch_record.write(
                str(self._current_id) if parts else batch.name, parts=parts, step=step, of=pass_name
            )
