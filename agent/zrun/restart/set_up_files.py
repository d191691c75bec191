"""Keeps a restarted rank from reading a value that rank 0 has published for an earlier attempt.

Before they have a process group, ranks often share a port or the name of an output folder through a file: rank 0
writes it, and the others wait until it exists. After a restart it exists at once, with the old value.

zrun cannot remove such a file, because the script may have meant it to last. So it only orders the ranks. **A rank
that opens a small file from an earlier set-up waits until rank 0 has rewritten it, has read it too, or has reached its
process group.** The wait is limited, since rank 0 may be waiting for this rank. If the file changes after all before
the group has formed, a warning names it.
"""

import os
import stat
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

from zrun.core import env
from zrun.core.hooks.dynamo import Observation
from zrun.core.hooks.patches import Patches
from zrun.core.host.storage_thread import StorageThread
from zrun.core.run_dir import RunFolder
from zrun.formats import set_ups
from zrun.restart.script_saves.hooks import installed_tracker
from zrun.watch.guard import Guard
from zrun.watch.rank.context import RankContext
from zrun.watch.script_hooks import script_hooks_of

_LARGEST_BYTES: Final = 1 << 16
"""A larger file holds data, and may take long to rewrite."""
_MOST_FILES: Final = 256
_CLOCK_SLACK_S: Final = 2.0
"""A file server's clock may differ from this node's."""
_EXTRA_WAIT_S: Final = 30.0
"""A rank waits this long in all, plus twice the longest earlier set-up."""
_POLL_S: Final = 0.25
_CHECK_S: Final = 2.0


class _Version(NamedTuple):
    modified_ns: int
    content: bytes


def install(patches: Patches, rank: RankContext) -> None:
    files = rank.part(SetUpFiles)
    if files.earlier_set_ups:
        # Only the script's reads count. Before it starts, zrun reads the same files to look for edits.
        before_open = files.guard.wrap(files.before_open)
        script_hooks_of(rank).start_callbacks.append(lambda _: patches.on_audit_events(before_open))
        rank.pollers.append(files.poll)


def install_end(patches: Patches, rank: RankContext) -> None:
    files = rank.part(SetUpFiles)
    patches.observe("init_process_group", files.around_group, files.guard)


class SetUpFiles:
    """Follows one rank's reads up to its first process group."""

    def __init__(self, rank: RankContext) -> None:
        self.guard = Guard("the ordering of the set-up's files", rank.warn)
        self._rank = rank
        self._began_unix = time.time()
        # A rank that the script adds starts after rank 0's set-up.
        self._is_over = rank.world_size == 1 or bool(env.get(env.ADDED_RANK))
        self.earlier_set_ups: list[set_ups.SetUp] = []
        if not self._is_over and (rank.attempt > 1 or env.get(env.TASK)):
            self.earlier_set_ups = [set_up for set_up in set_ups.read(self._run) if set_up.attempt < rank.attempt]

        longest_s = max((set_up.ended_unix - set_up.began_unix for set_up in self.earlier_set_ups), default=0)
        self._wait_left_s = 2 * longest_s + _EXTRA_WAIT_S
        self._handled: set[str] = set()
        self._old_contents: dict[str, bytes] = {}
        """What this rank has read of the files that were still those of an earlier set-up."""
        self._next_check_at = 0.0

    @property
    def _run(self) -> RunFolder:
        return RunFolder(Path(env.get(env.RUN_DIR)))

    def before_open(self, _event: str, arguments: tuple[Any, ...]) -> None:
        """Handle Python's audit event, which has the path, the mode and the flags."""
        name, _, flags = arguments
        if self._is_over or self._rank.is_forked_child or threading.current_thread() is not threading.main_thread():
            return
        if isinstance(name, int) or os.fsdecode(name).endswith((".py", ".pyc")):
            return
        if (tracker := installed_tracker()) is not None and tracker.is_paused:
            return  # zrun's own operation, such as the backup of a file that rank 0 is about to rewrite
        with suppress(OSError, ValueError):  # the script's own call reports that
            if flags & (os.O_WRONLY | os.O_RDWR):
                if self._old_contents:  # this rank knows of its own change
                    self._old_contents.pop(os.path.realpath(os.fsdecode(name)), None)
            elif len(self._handled) < _MOST_FILES and self._is_from_earlier_set_up(Path(os.fsdecode(name)).stat()):
                self._before_read(os.path.realpath(os.fsdecode(name)))

    def _is_from_earlier_set_up(self, status: os.stat_result) -> bool:
        if not stat.S_ISREG(status.st_mode) or not 0 < status.st_size <= _LARGEST_BYTES:
            return False
        return any(
            set_up.began_unix - _CLOCK_SLACK_S <= status.st_mtime <= set_up.ended_unix + _CLOCK_SLACK_S
            for set_up in self.earlier_set_ups
        )

    def _before_read(self, file: str) -> None:
        if file in self._handled or file.startswith(("/proc/", "/sys/", f"{self._run.root.resolve()}/")):
            return
        self._handled.add(file)
        if self._rank.rank == 0:
            set_ups.record_kept(self._run, self._rank.attempt, file)
        elif (old := _read(file)) is not None and self._wait_for_rank_0(file, old) == old:
            self._old_contents[file] = old.content

    def _wait_for_rank_0(self, file: str, old: _Version) -> _Version | None:
        """Return the version that the script is going to read."""
        current: _Version | None = old
        while self._wait_left_s > 0 and not set_ups.is_final(self._run, self._rank.attempt, file):
            time.sleep(_POLL_S)
            self._wait_left_s -= _POLL_S
            self._rank.report_progress()
            previous = current
            current = _read(file)
            if current not in (None, old) and current == previous:  # the new version is no longer being written
                break
        return _read(file)

    def around_group(self, *_: Any, **__: Any) -> Observation:
        rank = self._rank
        if self._is_over or rank.is_forked_child:
            return
        self._is_over = True
        if rank.rank == 0:
            storage = StorageThread()
            storage.post(lambda: set_ups.record_end(self._run, rank.attempt, self._began_unix, time.time()))
            storage.close()
        yield
        rank.remove_poller(self.poll)
        self._report_changes()

    def poll(self, _at_boundary: bool) -> None:
        """Look for changes while the rank waits for its group, which with an old port never forms."""
        if self._is_over and time.monotonic() >= self._next_check_at:
            self._next_check_at = time.monotonic() + _CHECK_S
            self._report_changes()

    def _report_changes(self) -> None:
        for file, content in self._old_contents.copy().items():
            version = _read(file)
            if version is not None and version.content != content:
                self._old_contents.pop(file, None)
                self._rank.warn(
                    f"a rank has read {file} as an earlier start had left it, and the file has changed since, so the "
                    "ranks may disagree; have the script delete it once all ranks have read it"
                )


def _read(file: str) -> _Version | None:
    """Return None for a missing or empty file. Opening a file also refreshes what an NFS client knows of it."""
    with suppress(OSError), Path(file).open("rb") as stream:
        if content := stream.read(_LARGEST_BYTES):
            return _Version(os.fstat(stream.fileno()).st_mtime_ns, content)
    return None
