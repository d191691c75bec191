"""A lease for journals on network file systems, where locks may outlive their host or not work at all.

The owner rewrites a small file periodically. A contender takes over once the file has been unchanged for a full lease
on its own clock, so clocks are never compared.

The file has one line, `HOST PID RANDOM_ID COUNT`. Each renewal increases the count.
"""

import contextlib
import os
import secrets
import socket
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from zrun.core.storage import reads

LEASE_S: Final = 15.0
BEATS: Final = 5
"""Renewals per lease period."""
_MAX_BYTES: Final = 512


class LeaseFile:
    """Acquires the lease on construction. `on_lost` is called, from any thread, if another process takes it."""

    def __init__(
        self, path: Path, on_lost: Callable[[], None], *, lease_s: float = LEASE_S, guarded: Path | None = None
    ) -> None:
        """Raises BlockingIOError if the lease has a live owner, and OSError if the folder cannot be written.

        `guarded` is the file that the lease protects. If both files disappear, they were deleted together, and the
        lease does not count as lost.
        """
        self._path = path
        self._guarded = guarded
        self._owner_id = f"{socket.gethostname()} {os.getpid()} {secrets.token_hex(8)}"
        self._beat_s = lease_s / BEATS
        self._on_lost = on_lost
        self._released = threading.Event()

        if not self._try_to_create():
            self._wait_for_silence(lease_s)
            self._remove_old()
            if not self._try_to_create():
                raise BlockingIOError(f"{path}: another process acquired it first")

        self._thread = threading.Thread(target=self._renew, name="lease-file", daemon=True)
        self._thread.start()

    def release(self) -> None:
        self._released.set()
        self._thread.join()
        if self._is_still_ours():
            self._path.unlink(missing_ok=True)

    def confirm(self) -> bool:
        """Whether the lease is still ours; if not, `on_lost` is called. Raises OSError if that cannot be known."""
        try:
            ours = self._path.read_text().startswith(self._owner_id)
        except FileNotFoundError:
            # If both files are gone, someone has deleted the folder. If only the lease is, a contender has removed it.
            ours = self._guarded is not None and not reads.exists(self._guarded)
        if not ours:
            self._on_lost()
        return ours

    def _try_to_create(self) -> bool:
        """Try to create the file. O_EXCL is atomic on all common network file systems (NFS since version 3)."""
        try:
            handle = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        except FileExistsError:
            return False
        with os.fdopen(handle, "w") as file:
            file.write(f"{self._owner_id} 0\n")
        return True

    def _wait_for_silence(self, lease_s: float) -> None:
        """Wait until the file is gone or has not changed for a lease. Raises BlockingIOError if it is renewed."""
        first_text = self._read()
        since = time.monotonic()
        while time.monotonic() - since < lease_s:
            time.sleep(self._beat_s / 4)
            if (text := self._read()) != first_text:
                if not text:
                    return  # it was released
                raise BlockingIOError(f"{self._path}: held by {' process '.join(text.split()[:2])}")

    def _remove_old(self) -> None:
        """Remove the stale file by renaming it, which only one contender can do."""
        old = self._path.with_name(f"{self._path.name}.{secrets.token_hex(4)}")
        with contextlib.suppress(FileNotFoundError):
            self._path.rename(old)
            old.unlink()

    def _read(self) -> str:
        """Reopen the file on every read, which makes a network file system revalidate its cache."""
        try:
            return self._path.read_text()
        except OSError:
            return ""

    def _is_still_ours(self) -> bool:
        return self._read().startswith(self._owner_id)

    def _renew(self) -> None:
        count = 0
        while not self._released.wait(self._beat_s):
            count += 1
            with contextlib.suppress(OSError):  # the server is unreachable for contenders too
                if not self._try_to_renew(count) and not self.confirm():
                    return

    def _try_to_renew(self, count: int) -> bool:
        """Check and rewrite the file with one open. Return False if it is another's, or cannot be written."""
        with contextlib.suppress(OSError), self._path.open("r+b", buffering=0) as file:
            if file.read(_MAX_BYTES).startswith(self._owner_id.encode()):
                os.pwrite(file.fileno(), f"{self._owner_id} {count}\n".encode(), 0)
                return True
        return False
