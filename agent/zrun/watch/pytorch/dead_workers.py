"""Finds the line and the sample at which a loader's worker has died.

torch raises for a dead worker wherever the rank happens to be, so the rank's own line and batch say nothing. The line
comes from the stack that the worker writes at a fatal signal. For the sample, a new process reads what the worker
had been asked for.
"""

# ruff: noqa: SLF001 - the iterators of torch's loader have no public attributes

import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

from torch.utils.data import _utils

from zrun.core.batches.bad_samples import FailedRead
from zrun.core.hooks.dynamo import Observation
from zrun.core.host.private_files import read_plain
from zrun.watch.errors import samples, worker_deaths
from zrun.watch.errors.worker_starts import crash_stacks_file
from zrun.watch.pytorch.crash_search import LoaderWorker, find_crashing_sample
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.read_listener import PassRecord

_STACK_HEADING: Final = "Fatal Python error"

DescribeRead = Callable[[int, list[int]], FailedRead]
"""Takes the bad sample, and the indices among which it was read."""


class DeadWorkers:
    """Knows the iterators that have workers.

    An exception ends an iterator while it unwinds. So the workers are noted as soon as torch raises, and examined only
    once the error is known to end the script.
    """

    def __init__(self, rank: RankContext) -> None:
        self.prepare_description: Callable[[Any, PassRecord], DescribeRead | None] | None = None
        """Given an iterator and its pass, returns a DescribeRead. It is set only if the job replaces bad samples."""
        self._rank = rank
        self._passes: weakref.WeakKeyDictionary[Any, PassRecord] = weakref.WeakKeyDictionary()

    def follow(self, iterator: Any, record: PassRecord) -> None:
        """Remember the iterator at the first request of a pass, if it has workers. `record` will have their indices."""
        # `record.listener_data` has each listener's own state for the pass. Here it only marks the pass as seen.
        if DeadWorkers not in record.listener_data:
            record.listener_data[DeadWorkers] = True
            if iterator._num_workers:
                self._passes[iterator] = record

    def check_at_signal(self) -> Observation:
        """Observe the check that torch makes at each SIGCHLD."""
        _result, error = yield
        if error is not None:
            self.note_error(error)

    def note_error(self, error: BaseException, reading: Any = None) -> None:
        """Have the workers examined if `error` ends the script. The rank was `reading` from that iterator."""
        workers = []
        for iterator, record in list(self._passes.items()):
            if not iterator._shutdown:
                workers += self._workers_of(iterator, record, is_read=iterator is reading)
        samples.defer_until_fatal(error, partial(self._examine, workers))

    def _workers_of(self, iterator: Any, record: PassRecord, *, is_read: bool) -> list[LoaderWorker]:
        describe_read = None
        if self.prepare_description is not None:
            describe_read = self.prepare_description(iterator, record)

        workers = []
        for worker_id, process in enumerate(iterator._workers):
            # torch's entry is (worker,) while a batch is outstanding, and (worker, data) once it has arrived.
            undelivered = [task for task, entry in list(iterator._task_info.items()) if entry == (worker_id,)]
            info = _utils.worker.WorkerInfo(
                id=worker_id,
                num_workers=iterator._num_workers,
                seed=iterator._base_seed + worker_id,
                dataset=iterator._dataset,
            )
            worker = LoaderWorker(
                process=process,
                info=info,
                init_fn=iterator._worker_init_fn,
                collate_fn=iterator._collate_fn,
                is_batched=iterator._auto_collation,
                undelivered_batches={
                    task: samples.as_numbers(record.indices_in_workers.get(task)) for task in undelivered
                },
                is_awaited=is_read and iterator._rcvd_idx in undelivered,
                describe_read=describe_read,
            )
            workers.append(worker)
        return workers

    def _examine(self, workers: list[LoaderWorker], error: BaseException) -> None:
        """Mark the error with the stack of the crashed worker that has the oldest request, and with its bad sample."""
        crashed = [worker for worker in workers if worker.has_crashed]
        if not crashed:  # a worker that was killed from outside, as by the OOM killer, points at no sample
            return
        worker = min(crashed, key=lambda candidate: min(candidate.undelivered_batches, default=0))

        # The error report normally omits the rank's current batch, which has nothing to do with the worker. It keeps it
        # if a Session was waiting for that batch from this worker, so that the batch can be skipped later.
        keeps_batch = self._rank.session_sets_batch_ids and worker.is_awaited
        worker_deaths.mark(error, self._stack_of(worker), keeps_batch=keeps_batch)
        indices = [index for request in worker.undelivered_batches.values() for index in request]
        if not indices:  # the worker was idle, or reads a stream, which has no indices
            return
        if samples.sample_of(error) is not None:  # the bad sample is already known
            return
        prepare = partial(worker_deaths.write_stack_at_crash, crash_stacks_file(self._rank))
        index = find_crashing_sample(worker, indices, prepare)
        if index is None:  # the crash did not recur, so the report names no sample
            return

        # The search has crashed too, and has written a stack that is certain to be of this sample. The earlier stack
        # may have been that of another crashed worker.
        worker_deaths.mark(error, self._stack_of(worker), keeps_batch=keeps_batch)
        samples.mark(error, index)
        if worker.describe_read is not None:
            samples.attach_read(error, worker.describe_read(index, indices))

    def _stack_of(self, worker: LoaderWorker) -> str:
        """Return the newest stack, unless the worker has exited without a signal and so wrote none."""
        stacks_file = crash_stacks_file(self._rank)
        if stacks_file is None or worker.process.exitcode > 0:
            return ""
        with suppress(OSError):
            return read_plain(stacks_file).rpartition(_STACK_HEADING)[2]
        return ""
