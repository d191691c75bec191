"""Finds the sample that has crashed a loader's worker, as a corrupt image does with a segfault in its decoder.

A new process reads what the worker had been asked for, one sample at a time. A sample is named only if that process
dies of it in the same way.
"""

import mmap
import os
import resource
import signal
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final, NoReturn

import torch
from torch.utils.data import _utils

from zrun.core.batches.bad_samples import FailedRead

_SEARCH_TIMEOUT_S: Final = 60
_CRASHES: Final = frozenset({signal.SIGSEGV, signal.SIGABRT, signal.SIGBUS, signal.SIGFPE, signal.SIGILL})
"""Any other signal comes from outside. Reading again what the OOM killer has ended could also harm the node."""


@dataclass(frozen=True)
class LoaderWorker:
    """A worker at the moment of an error, with what is needed to repeat its reads without the iterator."""

    process: Any
    info: Any
    """What `get_worker_info` returns in it."""
    init_fn: Callable[[int], None] | None
    collate_fn: Callable[..., Any]
    is_batched: bool
    undelivered_batches: dict[int, list[int]]
    """The indices of the batches that it has not delivered, by torch's number for them."""
    is_awaited: bool
    """The rank was waiting for one of those batches."""
    describe_read: Callable[[int, list[int]], FailedRead] | None
    """Describes the read for the error report, given the bad sample and the indices among which it was read."""

    @property
    def has_crashed(self) -> bool:
        code = self.process.exitcode or 0
        # multiprocessing reports a death by a signal as the negative number of that signal.
        return code > 0 or -code in _CRASHES


def find_crashing_sample(worker: LoaderWorker, indices: list[int], prepare: Callable[[], None]) -> int | None:
    """Return the sample at which a new process ends as the worker did. That process first calls `prepare`."""
    # Shared memory with one byte per sample, in which the child's progress outlives its crash.
    with mmap.mmap(-1, len(indices)) as begun:
        # A plain fork is used. If the child were a DataLoader's worker, torch would raise its death in the rank.
        pid = os.fork()
        if pid == 0:
            _read_again(worker, indices, begun, prepare)
        exit_code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        position = begun.rfind(b"\1")
    # Another exit code means that the crash did not recur. With no sample begun, the set-up has crashed.
    return indices[position] if exit_code == worker.process.exitcode and position >= 0 else None


def _read_again(worker: LoaderWorker, indices: list[int], begun: mmap.mmap, prepare: Callable[[], None]) -> NoReturn:
    """In the new process: set a byte of `begun` before each sample."""
    try:
        # Keep this process's signals from the rank, end it if it hangs, and let its crash leave no core file.
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.alarm(_SEARCH_TIMEOUT_S)
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        prepare()

        torch.set_num_threads(1)
        _utils.worker._worker_info = worker.info  # noqa: SLF001 - no public setter
        if worker.init_fn is not None:
            worker.init_fn(worker.info.id)

        # The last argument is `drop_last`.
        fetcher = _utils.fetch._MapDatasetFetcher(worker.info.dataset, worker.is_batched, worker.collate_fn, False)  # noqa: SLF001
        for position, index in enumerate(indices):
            begun[position] = 1
            with suppress(Exception):  # only a sample that ends the process is sought
                fetcher.fetch([index] if worker.is_batched else index)  # type: ignore[no-untyped-call]
    finally:
        os._exit(0)
