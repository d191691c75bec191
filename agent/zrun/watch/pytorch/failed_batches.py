"""Finds the sample that has made a whole batch raise, as in `collate_fn`, by reading its samples again.

Reading changes a dataset that has a generator or a cache of its own. So the search waits until the error is known to
end the script, and an error that the script catches costs nothing.

`install` also sets up the two related searches: errors/sample_hooks.py for a single sample that raises, and
dead_workers.py for a sample that kills a loader's worker.
"""

# ruff: noqa: SLF001 - the iterators of torch's loader have no public attributes

from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

import torch
from torch.utils.data import DataLoader

from zrun.core.hooks.patches import Patches
from zrun.watch.errors import sample_hooks, samples, worker_deaths
from zrun.watch.errors.worker_starts import crash_stacks_file
from zrun.watch.pytorch.dead_workers import DeadWorkers
from zrun.watch.rank.context import RankContext
from zrun.watch.steps import reads
from zrun.watch.steps.read_listener import OwnRequests, PassRecord, ReadListener

_FEWEST_FOR_MISFIT: Final = 3
"""If only two samples do not fit together, either may be the odd one."""
_WORKER_TIMEOUT_S: Final = 60


@dataclass(frozen=True)
class FailedBatch:
    """A batch that has raised, and what is needed to read it again without its iterator."""

    indices: list[int]
    dataset: Any
    collate_fn: Callable[..., Any]
    is_batched: bool
    """False for a loader with `batch_size=None`, which yields single samples."""
    worker_options: dict[str, Any]
    """The arguments of a DataLoader with one worker. Empty if the rank reads the samples itself."""

    def search_bad_sample(self, error: BaseException) -> None:
        """Read each sample alone, and then in pairs, and note the first bad one on the error.

        If all of several samples fail, the cause is more likely a bug than bad data, so none is named.
        """
        with closing(_Reader(self, type(error))) as reader:
            failing = [index for (index,) in reader.failing([[index] for index in self.indices])]
            failing = failing or self._find_misfit(reader)
        if failing and (len(failing) < len(self.indices) or len(self.indices) == 1):
            samples.mark(error, failing[0])

    def _find_misfit(self, reader: "_Reader") -> list[int]:
        """Return the one sample that cannot be collated with the others, such as a grey image among colour ones."""
        if len(set(self.indices)) < _FEWEST_FOR_MISFIT:
            return []

        first, *others = dict.fromkeys(self.indices)
        clashing = [index for _, index in reader.failing([[first, index] for index in others])]
        # If the first sample clashes with all others, it is the odd one. The batch must then load without it.
        suspects = [first] if clashing == others else clashing
        if len(suspects) != 1 or reader.failing([[index for index in self.indices if index not in suspects]]):
            return []
        return suspects


class _Reader:
    """One loader for all reads of a search, so that its worker starts only once."""

    def __init__(self, batch: FailedBatch, error_type: type[BaseException]) -> None:
        self._is_batched = batch.is_batched
        self._error_type = error_type
        # OwnRequests is a list by which the hooks recognize these reads as those of zrun, and ignore them.
        self._requests = OwnRequests()
        sampler_options: dict[str, Any] = {"batch_sampler": self._requests}
        if not batch.is_batched:
            sampler_options = {"sampler": self._requests, "batch_size": None}
        options = sampler_options | batch.worker_options
        # With a generator of its own, the loader draws no seed from the script's.
        self._loader = DataLoader(batch.dataset, collate_fn=batch.collate_fn, generator=torch.Generator(), **options)

    def failing(self, requests: list[list[int]]) -> list[list[int]]:
        """Read each list of indices as a batch, and return those that raise the same type. Other errors propagate."""
        self._requests[:] = requests if self._is_batched else [index for (index,) in requests]
        iterator = iter(self._loader)

        failing = []
        for request in requests:
            try:
                next(iterator)
            except Exception as again:
                if type(again) is not self._error_type or not samples.is_from_dataset(again):
                    raise
                failing.append(request)
        return failing

    def close(self) -> None:
        if (iterator := self._loader._iterator) is not None:
            iterator._shutdown_workers()  # type: ignore[attr-defined]


def _postpone_search(workers: DeadWorkers, iterator: Any, record: PassRecord, error: BaseException) -> None:
    """Leave a search on the error of a failed read. It runs only if that error ends the script."""
    if worker_deaths.may_be_death(error):
        workers.note_error(error, iterator)
    # The end of an epoch is no failure, and a stream has no indices by which to read a sample again.
    if isinstance(error, StopIteration) or record.is_stream:
        return

    # If the batch has raised as a whole, sample_hooks.py has stored its indices on the error.
    indices = samples.batch_of(error)
    worker_options = {}
    # The dataset may work only after `worker_init_fn`, and only in a process that is started as the script's are.
    if indices and iterator._num_workers:
        worker_options = {
            "num_workers": 1,
            "multiprocessing_context": iterator._workers[0]._start_method,
            "worker_init_fn": iterator._worker_init_fn,
            "persistent_workers": True,  # a worker that is not forked may take long to start
            "timeout": _WORKER_TIMEOUT_S,
        }

    if indices:
        failed = FailedBatch(indices, iterator._dataset, iterator._collate_fn, iterator._auto_collation, worker_options)
        samples.defer_until_fatal(error, failed.search_bad_sample)


def install(patches: Patches, rank: RankContext) -> None:
    sample_hooks.install(patches)
    # A job that is only observed must not have its samples read again.
    if rank.settings.observe:
        return

    workers = rank.part(DeadWorkers)
    reads.listen(
        patches, rank, ReadListener(patches.guard, prepare=workers.follow, failed=partial(_postpone_search, workers))
    )
    worker_deaths.hook_crashes(patches, partial(crash_stacks_file, rank))
    signals = patches.module._utils.signal_handling
    patches.observe("_utils.signal_handling._error_if_any_worker_fails", workers.check_at_signal, on=signals)
