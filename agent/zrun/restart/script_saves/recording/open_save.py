"""Shows the agent that this rank is in the middle of a save, so that another rank's failure does not cut it off."""

import threading
import time
from pathlib import Path
from typing import Final

from zrun.core.ipc.heartbeat import Flag, Phase
from zrun.watch.rank.context import RankContext

_QUIET_S: Final = 10.0
"""A save that has neither opened a file nor written anything for this long is over, or stuck."""
_LAST_FILE_S: Final = 0.5
"""Time for the rename that often follows the last file."""
_MAX_FILES: Final = 256
"""A rank that writes more files between two steps is storing results, which are not worth waiting for."""
_SAMPLE_S: Final = 1.0
"""How often the number of written bytes is read."""
_PROGRESS_BYTES: Final = 1 << 20
"""A thread that has written this much between two samples is still saving."""


class OpenSave:
    """Raises the flag SAVING at a save's first file, and lowers it as soon as the save seems to be over.

    Scripts do not announce the end of a save. It is over when training continues, or when the saving thread has been
    quiet for a while. That wait is short once the rank has opened as many files as in its last save.

    Whether the thread still writes is read from /proc, never from the files.
    """

    def __init__(self, rank: RankContext) -> None:
        self._rank = rank
        self._opened_file_count = 0
        self._last_save_file_count = 0
        self._io_counters_file: Path | None = None
        """The I/O counters of the thread that saves. None while the flag is down."""
        self._active_at = 0.0
        """When the save last showed any activity."""
        self._sampled_at = 0.0
        self._bytes_at_sample = 0

    def file_opened(self) -> None:
        self._opened_file_count += 1
        if self._opened_file_count > _MAX_FILES:
            self._lower_flag()
            return
        self._active_at = time.monotonic()
        self._io_counters_file = Path(f"/proc/self/task/{threading.get_native_id()}/io")
        self._rank.raise_flag(Flag.SAVING)

    def training_continues(self) -> None:
        if self._opened_file_count:
            self._last_save_file_count = self._opened_file_count
            self._opened_file_count = 0
            self._lower_flag()

    def poll(self, at_boundary: bool) -> None:
        """Lower the flag if the save has been quiet for long enough.

        The training thread calls this with `at_boundary`, as at the end of a step or just before it leaves a phase.
        The other calls come from zrun's watcher thread, and only those read /proc.
        """
        if (counters := self._io_counters_file) is None:
            return
        now = time.monotonic()
        if not at_boundary and now - self._sampled_at >= _SAMPLE_S:
            self._sampled_at = now
            written = _bytes_written(counters)
            if written - self._bytes_at_sample >= _PROGRESS_BYTES:
                self._active_at = now
            self._bytes_at_sample = written

        # `phase()` returns (phase, name). A training thread that calls from the phase SAVE was saving until now.
        if at_boundary and self._rank.phase()[0] is Phase.SAVE:
            self._active_at = now

        # The save seems complete once it has as many files as the last one, unless the phase SAVE still lasts.
        has_all_files = (
            0 < self._last_save_file_count <= self._opened_file_count and self._rank.phase()[0] is not Phase.SAVE
        )
        # The short limit includes _SAMPLE_S, because a write is noticed only at the next sample.
        quiet_limit_s = _LAST_FILE_S + _SAMPLE_S if has_all_files else _QUIET_S
        if now - self._active_at > quiet_limit_s:
            self._lower_flag()

    def _lower_flag(self) -> None:
        self._io_counters_file = None
        self._rank.lower_flag(Flag.SAVING)


def _bytes_written(counters: Path) -> int:
    try:
        return int(dict(line.split(": ") for line in counters.read_text().splitlines())["wchar"])
    except (OSError, KeyError, ValueError):  # some sandboxes have no such file
        return 0
