"""A rank's log whose file calls cannot block the agent.

The log is on shared storage, which may stall. Its source, the *spool*, is a node-local file of raw output. The caller
calls `open` before each `append`, and reads on in the spool only if neither raises.
"""

import contextlib
from concurrent.futures import Future

from zrun.agent.logs.writer import LogFile
from zrun.core.host.storage_thread import StorageStalledError, StorageThread


class DeferredLog:
    """Runs a LogFile's calls on the storage thread.

    An append that meets a stall counts as done and completes later; if it then fails, it is repeated. Until it has
    succeeded, `open` raises OSError, so all further output waits in the spool.
    """

    def __init__(self, log: LogFile, storage: StorageThread) -> None:
        self._log = log
        self._storage = storage
        self._pending_append: tuple[Future[None], list[bytes]] | None = None
        """The append that has not succeeded yet, and its data."""
        self.cap = log.cap
        """The limit on the log's size, in bytes."""

    @property
    def newest(self) -> float:
        """The Unix time of the newest line."""
        return self._log.newest

    @newest.setter
    def newest(self, at: float) -> None:
        self._log.newest = at

    @property
    def identity(self) -> tuple[int, int]:
        """The log's inode and size. Both are 0 while an append is pending, so that a later agent does not cut it."""
        return self._log.identity if self._pending_append is None else (0, 0)

    def open(self) -> None:
        """Open the log, and repeat a failed append. Raises OSError if the log cannot take more output yet."""
        self._storage.call(self._log.open)
        if self._pending_append is not None:
            future, parts = self._pending_append  # done, because the calls run in order
            if future.exception() is None:
                self._pending_append = None
            else:
                self.append(parts)
        if self._pending_append is not None:  # the repeated append has stalled or failed too
            raise StorageStalledError

    def append(self, parts: list[bytes]) -> None:
        future = self._storage.post(lambda: self._log.append(parts))
        self._pending_append = None if future.done() and future.exception() is None else (future, parts)

    def close(self) -> None:
        with contextlib.suppress(OSError):  # NFS reports a failed write here, too late to repeat it
            self._storage.post(self._log.close)
