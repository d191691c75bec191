"""The threads that compute a snapshot's digests beside the training, and what they take from it."""

import ctypes
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from statistics import fmean

import torch

from zrun.core.host.procfs import PROC, read_or_empty


def keep_torch_on_this_thread() -> None:
    """Have this thread's CPU operators run without an OpenMP team, which would occupy every core.

    `torch.set_num_threads` would also change the default for the script's new threads.
    """
    torch.get_num_threads()  # torch sets a thread's count once, at its first call
    with suppress(AttributeError):  # a build without OpenMP
        ctypes.CDLL(torch._C.__file__).omp_set_num_threads(1)  # noqa: SLF001 - the runtime that torch is linked with


class DigestThreads(ThreadPoolExecutor):
    """A pool whose threads use one core each."""

    def __init__(self, count: int) -> None:
        super().__init__(count, "zrun-digest", self._begin_thread)
        self._thread_ids: list[int] = []

    def _begin_thread(self) -> None:
        self._thread_ids.append(threading.get_native_id())
        keep_torch_on_this_thread()

    def mean_wait_s(self) -> float:
        """Return how long a thread has waited for a core, or 0 if the kernel does not say. Call it before the shutdown.

        If all cores are busy, as with loader workers that can barely keep up, these threads have held up the others
        for at most about as long.
        """
        # The fields are the nanoseconds on a core, those in the run queue, and a count.
        records = [read_or_empty(PROC / f"self/task/{thread}/schedstat").split() for thread in self._thread_ids]
        return fmean([int(fields[1]) / 1e9 for fields in records if fields] or [0.0])
