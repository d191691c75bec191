"""Names the batches of a script's own DataLoader, so that a crash or a hang can be blamed on one. It changes no read.

The rank *shows* one batch at a time, by putting its id into the heartbeat and the log. During a read, that is the batch
that it waits for. Afterwards, it is the one that the script works on. Behind a prefetcher, the two differ:

    the prefetcher reads batch 3      batch 3 is shown, so a hang in the dataset is blamed on it
    it hands batch 2 to the script    batch 2 is shown, so a crash in the model is blamed on that one
"""

from typing import Any

from zrun.core.hooks.dynamo import Observation
from zrun.core.hooks.patches import Patches
from zrun.watch.observers import Observers
from zrun.watch.pytorch.batch_names import NamedBatch, name_indexed_batch, name_stream_batch
from zrun.watch.pytorch.loader_lengths import LoaderLengths
from zrun.watch.pytorch.read_ahead import ReadAhead, learn_from_caller
from zrun.watch.pytorch.received_batches import ReceivedBatches
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.loader_passes import LoaderPasses, PassCount
from zrun.watch.rank.step_data import StepData
from zrun.watch.steps import reads
from zrun.watch.steps.read_listener import PassRecord, ReadListener


def install(patches: Patches, rank: RankContext) -> None:
    observers = Observers(patches, rank)
    namer = BatchNamer(observers)
    reads.listen(patches, rank, ReadListener(observers.guard, request=namer.request, observe=namer.read))
    observers.attach("DataLoader.__len__", namer.lengths.observe_len)


class BatchNamer:
    """Listens to each `next(iterator)` of the training thread.

    A batch is named as early as possible, which depends on the loader:

        with workers                     as `read` begins, by the indices that a worker was sent
        without workers                  in `request`, when the sampler gives the indices in the middle of the read
        a stream (an IterableDataset)    as `read` ends, by its number and content, because it has no indices
    """

    def __init__(self, observers: Observers) -> None:
        self._rank = observers.rank
        self._training = observers.training
        self._guard = observers.guard
        self._received = observers.rank.part(ReceivedBatches)
        """Shows and records the batches that have reached the script."""
        self._data = observers.rank.part(StepData)
        self._passes = observers.rank.part(LoaderPasses)
        self.lengths = LoaderLengths()
        self._reading: NamedBatch | None = None
        """The batch of the current read, once it has a name."""
        self._indices: Any = None
        """The indices from which it was named."""
        self._is_in_stream = False
        """The rank reads a stream. A loader inside that stream gives its batches to it, and not to the script."""

    def read(self, iterator: Any, pass_record: PassRecord) -> Observation:
        """Show the batch that the rank waits for, and afterwards the one that the script has received.

        This generator surrounds one read. At its `yield`, it is sent the batch's content and the read's exception.
        """
        if self._rank.session_sets_batch_ids:
            self._guard.disabled = True  # a Session names them from now on
            return
        if not pass_record.in_training_thread or self._is_in_stream:
            return

        self._indices = None
        self._reading = None
        # A stream's batch has no name yet, so for a stream this only stops showing the previous batch.
        if pass_record.indices_in_workers or pass_record.is_stream:
            self._show_awaited(iterator, pass_record.indices)

        self._is_in_stream = pass_record.is_stream
        self._data.is_reading = True
        content, error = yield  # torch reads the batch here
        self._is_in_stream = False

        if pass_record.is_stream and error is None:
            # `_num_yielded` is the batch's number even after a resume: zrun and StatefulDataLoader both restore it.
            self._reading = name_stream_batch(iterator._num_yielded, content)  # noqa: SLF001
        elif pass_record.indices is not self._indices:
            # Another batch is shown than the one that was read. Either the workers deliver out of order, or the dataset
            # has read from a loader of its own meanwhile.
            self._show_awaited(iterator, pass_record.indices)

        if error is None or isinstance(error, StopIteration):  # otherwise the batch that failed stays shown
            self._data.is_reading = False
            self._pass_on_received(iterator, pass_record, ends_pass=error is not None)
            if self._rank.world_size > 1 and not pass_record.is_evaluation:
                if PassCount not in pass_record.listener_data:
                    length = None if pass_record.is_stream else self.lengths.of_pass(iterator)
                    pass_record.listener_data[PassCount] = PassCount(self._training.step, length)
                count = pass_record.listener_data[PassCount]
                self._passes.note_read(count, self._training.step, has_ended=error is not None)

    def request(self, iterator: Any, pass_record: PassRecord, indices: Any) -> Any:
        """Show the batch whose indices torch has just taken from the sampler, if the rank will load it itself."""
        loads_indices_itself = not pass_record.indices_in_workers and not pass_record.is_stream
        if loads_indices_itself and pass_record.in_training_thread and not self._rank.session_sets_batch_ids:
            self._show_awaited(iterator, pass_record.indices)
        return indices

    def _show_awaited(self, iterator: Any, indices: Any) -> None:
        """Name the batch with these indices, keep it as `_reading`, record its samples, and show it."""
        batch = name_indexed_batch(iterator._dataset, indices)  # noqa: SLF001
        self._indices = indices
        self._reading = batch
        if batch is not None and self._rank.batch_record is not None:
            self._rank.batch_record.write(batch.name, samples=batch.samples)
        self._rank.show_batch(batch.id if batch is not None else None)

    def _pass_on_received(self, iterator: Any, pass_record: PassRecord, *, ends_pass: bool) -> None:
        """After a read, work out which batches the script has received, and have those shown and recorded.

        Usually that is the batch just read. Behind a prefetcher it is an earlier one, which the pass's ReadAhead holds.
        """
        received_batches = self._received
        # Some reads are not for this rank's script, as when Accelerate has rank 0 read for all ranks.
        if received_batches.diverted_batches is not None:
            if self._reading is not None:
                received_batches.diverted_batches.append(self._reading)
            return

        # The first read of a pass creates its ReadAhead, which is stored under its class.
        if ReadAhead not in pass_record.listener_data:
            if self._reading is None and pass_record.indices is None:  # nothing is known of any batch of this pass
                self._rank.show_batch(None)
                return
            pass_record.listener_data[ReadAhead] = ReadAhead(received_batches.name_pass(iterator._dataset))  # noqa: SLF001

        read_ahead = pass_record.listener_data[ReadAhead]
        if pass_record.is_evaluation:
            received_batches.note_evaluation(read_ahead.name)
        # A resume replays batches only to skip them.
        training = not (pass_record.is_evaluation or self._rank.is_replaying_batches)

        # The call stack tells the prefetch depth if it shows a plain `for` loop or a framework's loader.
        if read_ahead.prefetch_depth is None:
            learn_from_caller(read_ahead)
        # Failing that, ReadAhead infers the depth from the autograd work between the reads. Outside training there is
        # no such work, so assume that there is no prefetcher.
        if not training and read_ahead.prefetch_depth is None:
            read_ahead.prefetch_depth = 0

        handed_out = read_ahead.record_read(self._reading, received_batches.computation_counts())
        received_batches.add(handed_out, read_ahead.name, training=training, ends_pass=ends_pass)
        if ends_pass and training:
            for listener in self._training.epoch_listeners:
                listener()
