"""Writes the file by which a liveness probe, as on Kubernetes, sees that the agent runs."""

import contextlib
from pathlib import Path
from typing import Final

_LIVENESS_S: Final = 2.0


class LivenessFile:
    """A file for liveness probes. Its age shows that the loop runs, and its text whether it has a coordinator."""

    def __init__(self, file: Path | None) -> None:
        self._file = file
        self._written = -_LIVENESS_S
        self._status = ""

    def tick(self, now: float, *, connected: bool) -> None:
        """Rewrite the file if due. Called on every loop iteration with the monotonic time."""
        status = "connected\n" if connected else "away\n"
        if self._file is None or (now - self._written < _LIVENESS_S and status == self._status):
            return
        self._written = now
        self._status = status
        with contextlib.suppress(OSError):  # keep running on a full disk; the probe will report it
            self._file.write_text(status)
