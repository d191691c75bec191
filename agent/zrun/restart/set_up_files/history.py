"""What the earlier starts of a run have left for this attempt's set-up."""

import os
import stat
import time
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from zrun.core.run_dir import RunFolder
from zrun.formats import set_ups

_LARGEST_BYTES: Final = 1 << 16
"""A larger file holds data, and may take long to rewrite."""
_NS: Final = 1_000_000_000
_CLOCK_SLACK_NS: Final = 2 * _NS
"""A file server's clock may differ from this node's."""


class Version(NamedTuple):
    modified_ns: int
    content: bytes


def read_version(file: str) -> Version | None:
    """Return None for a missing or empty file. Opening a file also refreshes what an NFS client knows of it."""
    with suppress(OSError), Path(file).open("rb") as stream:
        if content := stream.read(_LARGEST_BYTES):
            return Version(os.fstat(stream.fileno()).st_mtime_ns, content)
    return None


class EarlierStarts:
    """The records of the starts before `attempt`, whose own beginning must have been recorded."""

    def __init__(self, run: RunFolder, attempt: int) -> None:
        self.run = run
        beginnings = set_ups.read_beginnings(run)
        ended = [set_up for set_up in set_ups.read(run) if set_up.attempt < attempt]
        earlier_ns = [began_ns for number, began_ns in beginnings.items() if number < attempt]
        earlier_ns += [set_up.began_unix * _NS for set_up in ended]

        self.has_earlier_start = bool(earlier_ns)
        self.has_had_group = bool(ended)
        self.changes = [change for change in set_ups.read_changes(run) if change.attempt < attempt]
        self._first_began_ns = min(earlier_ns, default=0) - _CLOCK_SLACK_NS
        # The run directory usually has the clock of the script's files, which this node may not.
        self._began_ns = beginnings.get(attempt, time.time_ns())
        # If it has another, the version that ended the last attempt may seem to be newer than this attempt.
        self._changed_ns = {change.modified_ns for change in self.changes}

    def has_left(self, status: os.stat_result) -> bool:
        """Whether this is a small file that was last written between the run's first start and this attempt."""
        if not stat.S_ISREG(status.st_mode) or not 0 < status.st_size <= _LARGEST_BYTES:
            return False
        return self._first_began_ns <= status.st_mtime_ns and not self.is_new(status.st_mtime_ns)

    def is_new(self, modified_ns: int) -> bool:
        return modified_ns > self._began_ns and modified_ns not in self._changed_ns

    def must_wait(self, rank: int, file: str) -> bool:
        """Whether a read of the file has turned out to be stale in an earlier attempt.

        For rank 0, only its own read counts. It is usually the writer, and may read its file before it writes it.
        """
        path_digest = set_ups.digest(file)
        readers = {change.rank for change in self.changes if change.path_digest == path_digest}
        return 0 in readers if rank == 0 else bool(readers)
