"""Reports the data files that a script appends to, since a restart would append the same rows again.

For example, a script appends 500 rows to `predictions.jsonl`, crashes, and begins again at row 1. Repeated lines in a
log do no harm, so logs are left out.
"""

import os
import re
import stat
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from zrun.core import env
from zrun.core.host.procfs import list_files_open_for_writing
from zrun.core.ipc.events import RankEventKind
from zrun.core.storage import reads
from zrun.core.strings.formatting import format_list
from zrun.formats.script_saves.file_types import is_metrics, is_table
from zrun.formats.script_saves.ledger import Entry, Ledger
from zrun.restart.script_saves.own_files import list_own_folders
from zrun.watch.process.file_events import FileEvent, Operation
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.training import training_of

_NOT_DATA: Final = re.compile(
    r"\.(log|lock|incomplete|part|tmp)$"  # logs, locks and temporary files, by their suffix
    r"|/logs?(\.txt)?$|/std(out|err)[^/]*$|tfevents"  # other logs, and TensorBoard's files
    r"|/\.cache/"
    r"|^/(dev/(?!shm/)|proc/|sys/)"  # the system's files, apart from those in /dev/shm
)
_CONSOLE_LOG: Final = re.compile(r"\.out$|(?<![a-z])logs?(?![a-z]).*\.txt$")
"""Further names of a log of the standard output, such as `slurm-12.out` and `logs/12.txt`. They get no warning."""
_MAX_REPORTED: Final = 100
"""Further files are not reported, so the user gets no warning of their repeated rows."""
_MAX_REMEMBERED: Final = 10_000
"""A file that is emptied after this many others is reported as if it had not been emptied."""
_POLL_S: Final = 0.2


class Appends:
    """Tells the agent of each data file that Python opens for appending, and of its size.

    It also says whether the script has emptied or deleted the file first, so that it has the rows of one attempt only.
    `on_event` gets each of the script's file operations. It also passes each opening of a metrics file to `on_metrics`.
    """

    def __init__(self, rank: RankContext, on_metrics: Callable[[FileEvent], None]) -> None:
        self._rank = rank
        self._on_metrics = on_metrics
        self.seen_base_names: set[str] = set()
        """The names, without folders, of the files that this class or OpenOutputs has seen. OpenOutputs skips them."""
        self.own_dirs = list_own_folders()
        """zrun's own folders, whose files are not the script's data."""
        self._reported_paths: set[str] = set()
        """The absolute paths that `on_event` has dealt with. Their links are not resolved."""
        self.has_appended = False
        """The script has opened a data file for appending."""
        self.emptied_paths: set[str] = set()
        """The real paths that the script has overwritten or deleted."""

    def on_event(self, event: FileEvent) -> None:
        # `event.path` resolves links, which is too slow for every operation. `event.name` costs nothing.
        name = str(event.name)
        is_opening = event.operation in {Operation.READ, Operation.WRITE, Operation.EXTEND}
        if is_opening and is_metrics(name) and not name.startswith(self.own_dirs):
            self._on_metrics(event)

        if event.flags & os.O_TRUNC or event.is_removal:
            if len(self.emptied_paths) < _MAX_REMEMBERED:
                self.emptied_paths.add(name)  # for these operations, the name is already the real path
            return
        is_appending = event.flags & os.O_APPEND
        if not is_appending or len(self._reported_paths) >= _MAX_REPORTED:
            return

        # The file is being opened for appending. A script may do that once per row, so report it only the first time.
        path = os.path.abspath(name)  # noqa: PTH100 - this resolves no link
        self.seen_base_names.add(Path(path).name)
        if path in self._reported_paths or path.startswith(self.own_dirs) or not _is_data(path):
            return
        self._report(path, is_emptied=str(event.path) in self.emptied_paths)

    def report_standard_output(self) -> None:
        """Call before the script. All attempts print to one file, so a redirection with `>` appends too."""
        path = env.get(env.STDOUT_FILE)
        if is_table(path):  # a file such as `out.txt` may as well be a log
            self._report(path, is_emptied=False)

    def _report(self, path: str, *, is_emptied: bool) -> None:
        self._reported_paths.add(path)
        if (size := _regular_file_size(path)) is not None:
            self.has_appended = True
            self._rank.note(RankEventKind.APPENDS, path=path, size=size, emptied=is_emptied)


class OpenOutputs:
    """Finds the files that are open for writing in another way, such as a database in native code.

    Those may or may not get their rows twice. `poll` notes them in the ledger. If the job takes no steps,
    `warn_of_rerun` names them in the next attempt.
    """

    def __init__(self, rank: RankContext, ledger: Ledger, appends: Appends) -> None:
        self._rank = rank
        self._ledger = ledger
        self._appends = appends
        self._next_poll_at = 0.0

    def poll(self, at_boundary: bool) -> None:
        """Look for files that are open for writing.

        Only zrun's watcher thread looks. A call from the training thread, which has `at_boundary`, does nothing.
        """
        started_at = time.monotonic()
        if at_boundary or started_at < self._next_poll_at:
            return
        training = training_of(self._rank)
        if training.uses_session or training.step:
            return  # `warn_of_rerun` is only for jobs that take no steps
        if len(self._appends.seen_base_names) > _MAX_REPORTED:
            return

        with suppress(OSError):  # no descriptor is left for the listing
            for path in list_files_open_for_writing():
                with suppress(OSError):  # its storage has failed
                    self._record_open_file(path)
        # With many open files, look less often, so that this takes at most 0.5 % of the time.
        self._next_poll_at = time.monotonic() + max(_POLL_S, 200 * (time.monotonic() - started_at))

    def _record_open_file(self, path: Path) -> None:
        if path.name in self._appends.seen_base_names:
            return
        # An emptied file has only this attempt's rows, and repeated lines in a log do no harm.
        if str(path) in self._appends.emptied_paths or _NOT_DATA.search(str(path)):
            return

        self._appends.seen_base_names.add(path.name)
        # Shared memory in /dev/shm, zrun's files and a deleted temporary file are no output of the script.
        if not str(path).startswith(("/dev/", *self._appends.own_dirs)) and reads.exists(path):
            self._ledger.append("open", path=str(path))

    def warn_of_rerun(self, earlier: list[Entry]) -> None:
        """Name the files that an earlier attempt had open for writing, if the job takes no steps."""
        # A Session writes no `stepped` event, so its `session` event stands for its steps.
        if self._rank.rank != 0 or any(entry["event"] in ("stepped", "session") for entry in earlier):
            return
        paths = {Path(entry["path"]) for entry in earlier if entry["event"] == "open"}
        if self._rank.is_automatic_restart and _may_hold_rows(printed := env.get(env.STDOUT_FILE)):
            paths.add(Path(printed))
        if names := sorted(path.name for path in paths if reads.exists(path)):
            listed = format_list(names, 3)
            self._rank.warn(
                f"the script runs again from its first line, so it may write the same rows to {listed} again"
            )


def _may_hold_rows(path: str) -> bool:
    """Whether the script has printed to this file, and its name is not that of a log."""
    return not (_NOT_DATA.search(path) or _CONSOLE_LOG.search(path)) and bool(_regular_file_size(path))


def _is_data(path: str) -> bool:
    """Return whether the file that is being opened is no log, by its name and by who opens it."""
    frame: Any = sys._getframe()  # noqa: SLF001 - documented, and inspect.stack() would read source files
    while frame is not None:
        package = frame.f_globals.get("__name__", "").partition(".")[0]
        if package in ("logging", "loguru"):
            return False
        frame = frame.f_back
    return not _NOT_DATA.search(path)


def _regular_file_size(path: str) -> int | None:
    """Return the size of a regular file, 0 if it does not exist yet, and None for any other kind of file."""
    try:
        status = os.stat(path)  # noqa: PTH116
    except (OSError, ValueError):
        return 0
    return status.st_size if stat.S_ISREG(status.st_mode) else None
