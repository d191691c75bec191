"""Lets the viewer learn from the supervisor that a lease cannot be renewed."""

import threading
from contextlib import suppress

from zrun.client.stored import read_supervisor
from zrun.core.host import lease
from zrun.core.run_dir import RunFolder


class LeaseWatch:
    """Reads the supervisor's state in a thread, because stalled storage must not keep the viewer from its signals."""

    def __init__(self, folder: RunFolder) -> None:
        self._folder = folder
        self._thread: threading.Thread | None = None
        self._due_at: float | None = None
        self._warning = ""

    def poll(self, now: float) -> str:
        """Return the supervisor's warning, or "" if none is known yet. `now` is monotonic time."""
        if self._due_at is None:
            self._due_at = now + lease.LEASE_S
        is_idle = self._thread is None or not self._thread.is_alive()
        if now >= self._due_at and is_idle and not self._warning:
            self._due_at = now + lease.LEASE_S
            self._thread = threading.Thread(target=self._read, name="lease-watch", daemon=True)
            self._thread.start()
        return self._warning

    def _read(self) -> None:
        with suppress(OSError):
            self._warning = read_supervisor(self._folder)["lease_warning"]
