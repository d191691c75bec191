"""Makes a process that the script has started a rank: it is registered with the agent, and waits to be admitted.

The sign of admission is a file for its pid. agent/job/added_ranks.py is the other side.
"""

import math
import os
import sys
import time
from pathlib import Path
from typing import Final

from zrun.core import env
from zrun.core.ipc.events import RankEventKind, admission_path
from zrun.core.ipc.heartbeat import create_heartbeat, heartbeat_path
from zrun.watch.rank.context import RankContext

_POLL_S: Final = 0.01


def register_with_agent(sender: RankContext, pid: int, number: int, size: int, rendezvous: str | None) -> Path:
    """Ask the agent to watch a process as rank `number` of `size`. Return its new heartbeat block. Raises OSError.

    `rendezvous` identifies the process group that it joins. It is None for the ranks that Lightning starts, which run
    the whole script and so belong to no single group.
    """
    folder = Path(env.get(env.SHM_DIR))
    block = heartbeat_path(folder, number)  # where the bootstrap looks for it
    if rendezvous is not None:  # another group may have a rank of the same number, so the name must be unique
        block = folder / f"spawned.{pid}.{time.monotonic_ns()}"
    create_heartbeat(block, number, sender.attempt, time.time())

    _admission_file(pid).unlink(missing_ok=True)  # it may have been a rank of an earlier group
    sender.note(RankEventKind.JOINED, pid=pid, index=number, size=size, rendezvous=rendezvous, path=block.name)
    return block


def wait(limit_s: float = math.inf) -> bool:
    """Wait until the shim watches this process and has made its output channels. Return False after `limit_s`."""
    deadline = time.monotonic() + limit_s
    while not _admission_file(os.getpid()).exists():
        if time.monotonic() >= deadline:
            return False
        time.sleep(_POLL_S)
    return True


def current_rendezvous() -> str:
    """Return the port or the file at which the group has met, which tells it from other groups at the same time."""
    store = sys.modules["torch.distributed.distributed_c10d"]._get_default_store()  # noqa: SLF001 - no public accessor
    while hasattr(store, "underlying_store"):
        store = store.underlying_store
    return str(getattr(store, "port", None) or getattr(store, "path", ""))


def _admission_file(pid: int) -> Path:
    return admission_path(Path(env.get(env.SPOOL_DIR)), pid)
