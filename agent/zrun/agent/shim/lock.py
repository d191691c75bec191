"""The lock that allows only one shim per job and node, and the inventory stored in it for a successor.

After a crash, a new shim must find and kill what its predecessor has left. Most of the job's processes carry a
*marker*, the variable ZRUN_MARK, which has the boot id of the agent that started them. So the inventory lists those
ids, the job's cgroups, the processes without a marker, and the lock's holder.

A new shim normally waits until the holder has cleaned up and exited. A holder that is stopped, by SIGSTOP or a
debugger, never would, and its agent is already dead, so LockWaiter kills it. Standard library only.
"""

import contextlib
import fcntl
import json
import os
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Final

from zrun.agent.shim.child_watch import kill
from zrun.core.host import locks, procfs
from zrun.core.host.procfs import Proc, this_machine
from zrun.core.host.storage_thread import StorageThread

MAX_BOOTS: Final = 32
_FLAGS: Final = os.O_RDWR | os.O_CREAT | os.O_CLOEXEC


@dataclass(slots=True)
class Inventory:
    """What a shim records for its successor."""

    machine: str = ""
    """Identifies the kernel boot and pid namespace in which the pids are valid."""
    holder: tuple[int, int] = (0, 0)
    """Pid and start time of the shim."""
    since: float = 0.0
    """Unix time of the last clean start. Older files cannot be leftovers."""
    boots: list[str] = field(default_factory=list)
    """The boot ids of the agents whose processes may remain. Each names a start of an agent, not of the kernel."""
    cgroups: list[str] = field(default_factory=list)
    unmarked: list[tuple[int, int]] = field(default_factory=list)
    """(pid, start time) of processes that cannot be found by marker or ancestry after their shim dies."""

    @property
    def shim(self) -> Proc:
        return Proc(*self.holder)

    @property
    def unmarked_processes(self) -> set[Proc]:
        return {Proc(*pair) for pair in self.unmarked}


class ShimLock:
    """A file lock that is released when its holder exits for any reason."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._handle = os.open(path, _FLAGS, 0o600)
        self._storage = StorageThread()

    def take(self) -> bool:
        """Try to acquire the lock; return False if another shim holds it. Raises NoLocksError."""
        try:
            locks.lock(self._handle, fcntl.LOCK_EX | fcntl.LOCK_NB, self._path)
        except BlockingIOError:
            return False
        return True

    def read(self) -> Inventory:
        """Return the last holder's inventory, or an empty one if it is missing or from another machine."""
        text = os.pread(self._handle, 1 << 20, 0).decode("utf-8", "replace")
        try:
            # A shim that died between its write and the truncation has left the end of a longer inventory.
            fields: Any = json.JSONDecoder().raw_decode(text)[0]
            inventory = Inventory(
                machine=str(fields["machine"]),
                holder=_pair(fields["holder"]),
                since=float(fields["since"]),
                boots=[str(boot) for boot in fields["boots"]],
                cgroups=[str(path) for path in fields["cgroups"]],
                unmarked=[_pair(pair) for pair in fields["unmarked"]],
            )
        except (ValueError, KeyError, TypeError):
            return Inventory()
        return inventory if inventory.machine == this_machine() else Inventory()

    def write(self, inventory: Inventory) -> None:
        """Store the inventory. Write errors are ignored, since they affect only a successor."""
        inventory.boots = inventory.boots[-MAX_BOOTS:]
        text = json.dumps(asdict(inventory)).encode()
        with contextlib.suppress(OSError):
            # A thread does the write, so that stalled storage cannot block the shim.
            self._storage.post(lambda: self._store(text))

    def _store(self, text: bytes) -> None:
        if not os.fstat(self._handle).st_nlink:  # the run directory was deleted and restored
            deleted = self._handle
            self._handle = os.open(self._path, _FLAGS, 0o600)
            os.close(deleted)
            self.take()
        os.pwrite(self._handle, text, 0)
        os.ftruncate(self._handle, len(text))

    def close(self) -> None:
        self._storage.finish()
        self._storage.close()
        os.close(self._handle)


def _pair(value: Any) -> tuple[int, int]:
    first, second = value
    return int(first), int(second)


REPORT_INTERVAL_S: Final = 5.0
STOPPED_S: Final = 3.0
"""A holder that stays stopped for this long is killed."""


class LockWaiter:
    """Monitors the lock's holder while a new shim waits. Times are on the waiting shim's clock."""

    def __init__(self, lock: ShimLock) -> None:
        self._lock = lock
        self._reported_at: float | None = None
        self._stopped_since: float | None = None

    def poll(self, now: float) -> str:
        """Kill the holder once it has been stopped for STOPPED_S.

        Return the holder's description if a status message is due, and otherwise "".
        """
        holder = self._lock.read().shim
        stat = procfs.read_stat(holder.pid)
        # The start time rules out a reused pid. The state is T after SIGSTOP, and t under a debugger.
        stopped = stat is not None and stat.started == holder.started and stat.state in "Tt"
        if not stopped:
            self._stopped_since = None
        elif self._stopped_since is None:
            self._stopped_since = now
        elif now >= self._stopped_since + STOPPED_S:
            kill([holder])

        if self._reported_at is not None and now < self._reported_at + REPORT_INTERVAL_S:
            return ""
        self._reported_at = now
        return procfs.describe(holder) if stat is not None else "an unknown process"
