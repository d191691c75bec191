"""Searches /proc for *trainers*: processes below the script that seem to train in its place.

This finds children of any origin, such as that of `subprocess.run(["python", "train.py"])`.
"""

import os
from collections.abc import Callable, Container, Iterator
from typing import Final

from zrun.core.host import procfs
from zrun.core.host.procfs import PROC, Proc, list_or_empty, read_or_empty
from zrun.watch.process.child_waits import awaits_child

_GROUP_THREADS: Final = ("pt_gloo", "gloo_", "pt_nccl")
"""Name prefixes of the threads that a process group starts. torch's newer NCCL backend names none."""
_NCCL_SOCKET: Final = "tmp/nccl-socket-"
"""Part of the name of the Unix socket that NCCL opens for each communicator."""
_UNIX_INODE: Final = 6
"""A column of /proc/net/unix. The name follows it."""


def search_trainers(ignored: Container[int]) -> list[Proc]:
    """Return the topmost descendants that have a process group, or use torch while the script waits."""
    # This is a cheap test for whether the process has any children.
    try:
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)  # reaps nothing
    except ChildProcessError:
        return []

    trains = _uses_torch if awaits_child() else _has_group
    return list(_topmost(os.getpid(), trains, ignored))


def count_group_members(pid: int) -> int:
    """Return how many of a process and its descendants have a process group."""
    return sum(map(_has_group, (pid, *procfs.descendants(pid))))


def _topmost(parent: int, trains: Callable[[int], bool], ignored: Container[int]) -> Iterator[Proc]:
    """Yield the descendants of `parent` for which `trains` holds, but none below such a process."""
    for pid in procfs.children(parent):
        if pid in ignored:
            continue
        if not trains(pid):
            yield from _topmost(pid, trains, ignored)
        elif (stat := procfs.read_stat(pid)) is not None:
            yield stat.proc


def _uses_torch(pid: int) -> bool:
    return "libtorch_python" in read_or_empty(PROC / str(pid) / "maps")


def _has_group(pid: int) -> bool:
    tasks = list_or_empty(PROC / str(pid) / "task")
    return any(read_or_empty(task / "comm").startswith(_GROUP_THREADS) for task in tasks) or _has_communicator(pid)


def _has_communicator(pid: int) -> bool:
    """Whether the process has opened one of NCCL's sockets. A forked child has merely inherited its parent's."""
    stat = procfs.read_stat(pid)
    if stat is None or not (own := procfs.sockets_of(pid) - procfs.sockets_of(stat.ppid)):
        return False
    return any(_NCCL_SOCKET in row[-1] and int(row[_UNIX_INODE]) in own for row in procfs.socket_table("unix"))
