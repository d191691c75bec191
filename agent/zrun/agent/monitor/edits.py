"""Looks for edits of the job's inputs while it runs, and reports a finding as long as a fault would stop the job.

Only the job's first node looks. Its thread is never awaited, so stalled storage delays nothing but the finding.
"""

import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from zrun.agent.launch.torchrun import AttemptPaths
from zrun.core.diagnosis.risks import FILES_EDITED
from zrun.core.strings.commands import quote_command
from zrun.formats.inputs import record
from zrun.formats.inputs.comparison import InputChanges, find_changes
from zrun.formats.inputs.record import Entry
from zrun.wire.findings import Finding

INTERVAL_S: Final = 4.0
MOST_STATS: Final = 1000
"""In one look. The inputs of a larger project take turns."""


class EditMonitor:
    """Watches one attempt. `requested` is the latest attempt that the user has requested."""

    def __init__(self, paths: AttemptPaths, requested: int, warn: Callable[[str], None]) -> None:
        self.findings: list[Finding] = []
        self._job = paths.job
        self._node_dir = paths.folder.node(paths.node)
        self._requested = requested
        self._warn = warn
        self._entries: list[Entry] = []
        self._offset = 0
        self._turns: deque[str] = deque()
        self._stamps: dict[str, object] = {}
        """What `stat` has last said of each input."""
        self._changes = InputChanges()
        """As of the last look."""
        self._writes_of_others: list[Entry] = []
        self._closed = threading.Event()

    def start(self) -> None:
        with suppress(RuntimeError):  # the system refuses another thread
            threading.Thread(target=self._run, name="zrun-edits", daemon=True).start()

    def close(self) -> None:
        self._closed.set()

    def _run(self) -> None:
        try:
            while not self._closed.wait(INTERVAL_S):
                with suppress(OSError):  # tried again at the next look
                    self.look()
        except Exception as error:  # a damaged record must not harm the job
            self._warn(f"edits are no longer reported while the job runs: {type(error).__name__}: {error}")

    def look(self) -> None:
        """Report a change once two looks agree, since the job may be about to note it as its own. Raises OSError."""
        has_news = self._read_record()
        touched = self._find_touched()
        earlier = self._changes
        if touched or (has_news and earlier.files):
            changes = self._compare(touched.union(earlier.files))
            if set(changes.files) - set(earlier.files):
                self._read_writes_of_others()
                changes = self._compare(set(changes.files))
            self._changes = changes
        if self._changes.files == earlier.files:
            self._report()

    def _read_record(self) -> bool:
        entries, self._offset = record.read_from(self._node_dir, self._offset)
        self._entries += entries
        for entry in entries:
            if entry["event"] == record.READ and entry["file"] not in self._stamps:
                self._stamps[entry["file"]] = None
                self._turns.append(entry["file"])
        return bool(entries)

    def _read_writes_of_others(self) -> None:
        entries = record.read_all(self._node_dir.parent, for_launch=True)
        of_others = (entry for entry in entries if entry["node"] != self._node_dir.name)
        self._writes_of_others = [entry for entry in of_others if entry["event"] != record.READ]

    def _find_touched(self) -> set[str]:
        touched = set()
        for _ in range(min(len(self._turns), MOST_STATS)):
            file = self._turns[0]
            self._turns.rotate(-1)
            stamp: object = "absent"
            with suppress(OSError):
                status = Path(file).stat()
                stamp = (status.st_ino, status.st_size, status.st_ctime_ns)
            if stamp != self._stamps[file]:
                self._stamps[file] = stamp
                touched.add(file)
        return touched

    def _compare(self, files: set[str]) -> InputChanges:
        entries = [entry for entry in self._entries if entry["event"] != record.READ or entry["file"] in files]
        entries += self._writes_of_others
        return find_changes(self._node_dir.parent, entries, self._requested, node=self._node_dir.name, place=0)

    def _report(self) -> None:
        if not self._changes.files:
            self.findings = [replace(finding, over=True) for finding in self.findings]
            return
        text = f"a fault would now stop the job, because {self._changes.describe(self._job)}"
        hint = f"undo the change; if it is meant for this job, {quote_command('restart', self._job)} takes it"
        self.findings = [Finding("edited", FILES_EDITED, text, hint=hint)]
