"""Remembers that the disk of zrun's checkpoints has been full, until it has shown room again.

zrun takes no timed checkpoints meanwhile. The free space alone does not tell whether a write would succeed, because it
ignores quotas. So a rank whose write has failed reports that in the ledger. The ledger belongs to the tracker of the
script's files. Without a tracker, a rank knows only of its own failed writes.
"""

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from zrun.core import env
from zrun.core.host import file_system
from zrun.core.storage.path import StoragePath
from zrun.formats.script_saves.ledger import Entry
from zrun.restart.script_saves import hooks
from zrun.state.disk import space
from zrun.watch.errors import failed_writes
from zrun.watch.rank.context import RankContext

_FULL: Final = "disk-full"
_FREED: Final = "disk-freed"


class FullDisk:
    """Any rank calls `record` after a failed write. Rank 0 calls `check_again` before each timed checkpoint."""

    def __init__(self, context: RankContext, directory: StoragePath) -> None:
        self._context = context
        self._directory = directory
        self._tracker = hooks.current()
        self.report = _find_full_disk(self._tracker.entries) if self._tracker is not None else None
        """The newest report of a full disk, such as `{"attempt": 2, "free": 4096}`, or None if there is room.

        "free" is in bytes. A report that was read from the ledger also has "reports", the number of reports so far.
        """

    def record(self) -> None:
        free = file_system.free_bytes(Path(str(self._directory)))
        self.report = {"attempt": self._context.attempt, "free": free}
        if self._tracker is not None:
            self._tracker.ledger.append(_FULL, free=free)

    def check_again(self, checkpoint_bytes: int, copies: int) -> None:
        """Read the other ranks' reports, and clear them if there is now room for that many `copies` of a checkpoint."""
        if self._tracker is not None and self._tracker.ledger.is_written:
            with suppress(OSError):  # if the ledger cannot be read, the last known report stands
                self.report = _find_full_disk(self._tracker.ledger.read())
        if self.report is None:
            return

        room = space.measure_after(checkpoint_bytes, self._directory)
        if not room.fits(copies) or self._may_exceed_quota(self.report, checkpoint_bytes * copies):
            return

        if self._tracker is not None:
            self._tracker.ledger.append(_FREED, reports=self.report.get("reports", 0))
        self.report = None
        self._context.say(f"the disk of {self._directory} has room again, so zrun resumes its periodic checkpoints")

    def _may_exceed_quota(self, report: Entry, size: int) -> bool:
        """Return whether a quota may still refuse `size` bytes, although the disk has room for them.

        Only a test write shows a quota, and zrun writes at most PROBE_BYTES for that. If a quota has refused more than
        that, it is assumed to hold until the job is launched again. An automatic restart after a fault does not count.
        """
        was_quota = report.get("free", 0) > size  # the write failed although space was free
        is_too_large_to_test = size > failed_writes.PROBE_BYTES
        is_later_attempt = report["attempt"] < self._context.attempt
        is_new_launch = is_later_attempt and not env.get(env.RESTART_CAUSE).startswith("incident")
        if was_quota and is_too_large_to_test and not is_new_launch:
            return True
        return failed_writes.lacks_space(Path(str(self._directory)), min(size, failed_writes.PROBE_BYTES))


def _find_full_disk(entries: Sequence[Entry]) -> Entry | None:
    """Return the newest report of a full disk, or None if the disk has had room since.

    The nodes' entries have no common order. So each `_FREED` entry says how many `reports` it answers, and the disk
    counts as full if there are more.
    """
    reports = [entry for entry in entries if entry["event"] == _FULL]
    answered = max((entry["reports"] for entry in entries if entry["event"] == _FREED), default=0)
    if len(reports) <= answered:
        return None
    return reports[-1] | {"reports": len(reports)}
