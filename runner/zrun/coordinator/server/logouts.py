"""Remembers the dashboard sessions that were logged out, until they would have expired.

A session outlasts a restart of the coordinator, so its end must too. Each has an empty file, named EXPIRY-ID.
"""

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from zrun.core.host.atomic_files import write_bytes
from zrun.core.host.private_files import make_folder


class Logouts:
    """Without a `folder`, it remembers only while the process lives. `warn` gets the reason for a failed write."""

    def __init__(self, folder: Path | None = None, warn: Callable[[str], object] = lambda _why: None) -> None:
        self._warn = warn
        self._folder = folder
        self._names: set[str] = set()
        if folder is not None:
            with suppress(OSError):  # the first logout creates it
                self._names = {path.name for path in folder.iterdir()}

    def has(self, session_id: str, expires_at: int) -> bool:
        return f"{expires_at}-{session_id}" in self._names

    def add(self, session_id: str, expires_at: int, now: float) -> None:
        """End a session, and forget those that have expired."""
        name = f"{expires_at}-{session_id}"
        expired = {other for other in tuple(self._names) if _has_expired(other, now)}
        self._names -= expired
        self._names.add(name)
        if self._folder is None:
            return
        try:
            make_folder(self._folder)
            write_bytes(self._folder / name, b"")
            for other in expired:
                (self._folder / other).unlink(missing_ok=True)
        except OSError as error:
            self._warn(f"{error}; the session is valid again if the coordinator restarts before it expires")


def _has_expired(name: str, now: float) -> bool:
    expires_at = name.partition("-")[0]
    return expires_at.isdecimal() and int(expires_at) <= now
