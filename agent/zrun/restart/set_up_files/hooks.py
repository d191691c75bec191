"""Follows a rank's file operations and its first process group, and passes them on to the rest of the package."""

import os
import threading
import time
from contextlib import suppress
from pathlib import Path
from types import TracebackType
from typing import Any

from zrun.core import env
from zrun.core.guard import Guard
from zrun.core.hooks.dynamo import Observation
from zrun.core.hooks.patches import Patches
from zrun.core.host.storage_thread import StorageThread
from zrun.core.run_dir import RunFolder
from zrun.formats import set_ups
from zrun.restart.script_saves.hooks import installed_tracker
from zrun.restart.set_up_files import stale_reads
from zrun.restart.set_up_files.history import EarlierStarts
from zrun.restart.set_up_files.stale_reads import StaleReads
from zrun.restart.set_up_files.waiting import Waiter, first_rank_on_node
from zrun.watch.errors import report
from zrun.watch.process import file_stream
from zrun.watch.process.file_events import FileEvent
from zrun.watch.rank.context import RankContext
from zrun.watch.script_hooks import script_hooks_of


def install(patches: Patches, rank: RankContext) -> None:
    set_up = rank.part(SetUp)
    if (files := set_up.begin()) is not None:
        script = script_hooks_of(rank)
        # Only the script's reads count. Before it starts, zrun reads the same files to look for edits.
        on_event = set_up.guard.wrap(files.on_event)
        script.start_callbacks.append(lambda _: file_stream.subscribe(patches, on_event))
        script.context_managers.append(files)
        rank.step_listeners.append(files.after_step)


def install_end(patches: Patches, rank: RankContext) -> None:
    set_up = rank.part(SetUp)
    patches.observe("init_process_group", set_up.around_group, set_up.guard)


class SetUp:
    """Records the beginning and the end of this attempt's set-up."""

    def __init__(self, rank: RankContext) -> None:
        self.guard = Guard("the check of the set-up's files", rank.warn)
        self._rank = rank
        self._began_unix = time.time()
        # A rank that the script adds starts after rank 0's set-up.
        self._is_over = rank.world_size == 1 or bool(env.get(env.ADDED_RANK)) or not env.get(env.RUN_DIR)
        self._files: OldFiles | None = None

    @property
    def _run(self) -> RunFolder:
        return RunFolder(Path(env.get(env.RUN_DIR)))  # it changes if srun's tasks join

    def begin(self) -> "OldFiles | None":
        """Call before the script. Returns None if no earlier start can have left a file."""
        rank = self._rank
        if self._is_over:
            return None
        may_follow_a_start = rank.attempt > 1 or bool(env.get(env.TASK))
        if may_follow_a_start or rank.rank == 0:
            set_ups.record_beginning(self._run, rank.attempt)
        if may_follow_a_start and (history := EarlierStarts(self._run, rank.attempt)).has_earlier_start:
            self._files = OldFiles(rank, history, self.guard)
        return self._files

    def around_group(self, *_: Any, **__: Any) -> Observation:
        rank = self._rank
        if self._is_over or rank.is_forked_child:
            return
        self._is_over = True
        if rank.rank == 0:
            storage = StorageThread()
            storage.post(lambda: set_ups.record_end(self._run, rank.attempt, self._began_unix, time.time()))
            storage.close()
        if self._files is not None:
            self._files.before_group()
            yield
            self._files.after_group()


class OldFiles:
    """Follows the script's reads of what earlier starts have left. It surrounds the script as a context manager."""

    def __init__(self, rank: RankContext, history: EarlierStarts, guard: Guard) -> None:
        self._rank = rank
        self._history = history
        self._guard = guard
        self._records = set_ups.AttemptRecords(history.run, rank.attempt)
        self._reads = StaleReads(rank, history, self._records)
        self._waiter = Waiter(rank, self._records)
        self._ignored_folders = ("/proc/", "/sys/", f"{history.run.root.resolve()}/")
        self._takes_reads = True
        self._checker: threading.Thread | None = None
        if rank.rank == 0:
            self._records.add(set_ups.STARTED)

    # The script's file operations

    def on_event(self, event: FileEvent) -> None:
        if not (self._takes_reads or self._reads) or self._rank.is_forked_child:
            return
        tracker = installed_tracker()
        if tracker is not None and tracker.is_paused:
            return  # zrun's own operation, such as the backup of a file that rank 0 is about to rewrite

        with suppress(OSError, ValueError):  # the script's own call reports that
            if event.written_name:
                self._before_write(event.written_name)
            elif self._takes_reads and threading.current_thread() is threading.main_thread():
                self._before_read(str(event.name))

    def _before_write(self, name: str) -> None:
        if self._reads:
            self._reads.forget(os.path.realpath(name))

    def _before_read(self, name: str) -> None:
        if name.endswith((".py", ".pyc")):
            return
        status = Path(name).stat()
        if not self._history.has_left(status):
            if self._reads and not self._reads.has_arrived and self._history.is_new(status.st_mtime_ns):
                self._reads.forget(os.path.realpath(name))
            return
        if (file := os.path.realpath(name)).startswith(self._ignored_folders):
            return

        with file_stream.paused():
            if self._history.must_wait(self._rank.rank, file):
                self._waiter.wait_for(file)
            if self._reads.has_room_for(file) and self._history.has_left(Path(file).stat()):
                self._takes_reads = self._reads.add(file)
        if self._reads and self._checker is None:
            self._checker = threading.Thread(target=self._keep_checking, name="zrun-set-up-files", daemon=True)
            self._checker.start()

    def _keep_checking(self) -> None:
        """With an old port, the main thread waits for good. The watcher thread must not wait for the storage."""
        with self._guard, file_stream.paused():
            while self._takes_reads or self._reads:
                time.sleep(stale_reads.POLL_S)
                self._reads.check()

    # The script's progress

    def before_group(self) -> None:
        with file_stream.paused():
            if self._rank.rank in (0, first_rank_on_node(self._rank)):
                self._records.add(set_ups.arrived(self._rank.rank))
            self._reads.arrive()

    def after_group(self) -> None:
        with file_stream.paused():
            if self._rank.rank == 0:
                time.sleep(stale_reads.record_group(self._history, self._records))
            self._reads.check(is_thorough=True)
            # A rank that is ahead of rank 0 may yet read too early.
            self._takes_reads &= not self._reads.is_too_late()

    def after_step(self, _step: int) -> None:
        self._takes_reads = False
        self._rank.step_listeners.remove(self.after_step)
        with self._guard, file_stream.paused():
            self._reads.after_step()

    def __enter__(self) -> None:
        return None

    def __exit__(self, kind: object, error: BaseException | None, trace: TracebackType | None) -> None:
        rank = self._rank
        self._takes_reads = False
        if not self._reads or rank.is_forked_child:
            return
        with self._guard, file_stream.paused():
            if error is not None and report.is_failure(error) and rank.rank != 0 and self._history.has_had_group:
                # The report is preliminary, and the watcher must not make it fatal, or rank 0 would be ended.
                rank.has_script_ended = True
                report.send(rank, error, final=False)
                self._reads.after_error()
            self._reads.stop()
