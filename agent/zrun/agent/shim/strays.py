"""Tells which processes a successful job leaves running, as torchrun would. Standard library only.

*Strays* are the processes that outlive the ranks, such as an upload in the background. zrun's own processes and the
workers of the ranks' loaders are none. A *helper* is a stray that only serves other processes, and ends after them.
"""

import os
from collections.abc import Iterable
from typing import Final

from zrun.core.host import procfs
from zrun.core.host.procfs import Proc, read_proc
from zrun.core.ids import STORE_PROCESS_NAME

_LOADER_THREADS: Final = frozenset({b"pt_data_worker", b"zrun-stacks"})
"""torch gives a loader's worker the first name, and zrun adds a thread with the second."""
_FORK_SERVER: Final = b"from multiprocessing.forkserver import main"
_HELPERS: Final = (
    *(_FORK_SERVER, b"resource_tracker import main", b"/torch_shm_manager\0"),
    *(b"\0zrun.cli.", b"\0zrun.launch.", b"\0zrun.agent."),  # of a launch that the script has made
)
"""Parts of the helpers' command lines."""


class Strays:
    """Recognizes strays by exclusion, so that those which start later count too."""

    def __init__(self) -> None:
        self._own: set[Proc] = set()

    def exclude(self, pids: Iterable[int]) -> None:
        """Note zrun's own processes and their descendants, while they are still related."""
        family = {member for pid in pids for member in (pid, *procfs.descendants(pid))}
        self._own |= {stat.proc for stat in map(procfs.read_stat, family) if stat is not None}

    def __contains__(self, proc: Proc) -> bool:
        is_store = read_proc(proc.pid, "comm").strip() == STORE_PROCESS_NAME.encode()
        return not (proc in self._own or is_store or _is_abandoned_loader_worker(proc.pid))

    def has_work_among(self, procs: Iterable[Proc]) -> bool:
        """Whether any of these is a stray, and no helper."""
        return any(proc in self and not is_helper(proc) for proc in procs)


def is_helper(proc: Proc) -> bool:
    command = read_proc(proc.pid, "cmdline")
    return any(part in command for part in _HELPERS)


def _is_abandoned_loader_worker(pid: int) -> bool:
    """Whether this is the worker of a loader whose process has gone. A stray may have a loader of its own."""
    parent = _parent_of(pid)
    if _FORK_SERVER in read_proc(parent, "cmdline"):
        parent = _parent_of(parent)
    if parent != os.getpid():  # the shim adopts the job's orphans
        return False
    threads = procfs.list_or_empty(procfs.PROC / str(pid) / "task")
    return any(read_proc(pid, f"task/{thread.name}/comm").strip() in _LOADER_THREADS for thread in threads)


def _parent_of(pid: int) -> int:
    stat = procfs.read_stat(pid)
    return stat.ppid if stat is not None else 0
