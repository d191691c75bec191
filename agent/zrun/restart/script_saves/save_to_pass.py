"""Tells the coordinator whether a restart would get `restart.args` for the save of a script without steps.

Such a script is otherwise not restarted if it appends to a file; see decisions/job/recovery/appends.py. A fault may
come at any moment, so the report is withdrawn before an operation that may spoil the save, and renewed once the new
files are complete. Only rank 0 reports.
"""

from pathlib import Path

from zrun.formats.script_saves import file_types, history
from zrun.formats.script_saves.file_types import Kind
from zrun.formats.script_saves.ledger import Entry, Ledger
from zrun.formats.script_saves.saves import pattern
from zrun.restart.script_saves import early_checkpoint, latest
from zrun.restart.script_saves.appends import Appends
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.training import training_of


class SaveToPass:
    """Listens to the ledger, which learns of each operation just before it. Call `check` under the tracker's pause."""

    def __init__(self, rank: RankContext, ledger: Ledger, appends: Appends) -> None:
        self._ledger = ledger
        self._appends = appends
        self._training = training_of(rank)
        self._protection = self._training.protection_reporter
        settings = rank.settings
        self._words = settings.restart_args
        self._is_flag = not any(map(latest.PLACEHOLDER.search, self._words))
        self._unchecked: set[Path] = set()
        """The files with state that have been written since the last check."""
        self._newest: set[Path] = set()
        """Those of the last check."""
        self._patterns: set[str] = set()
        self._is_passable = False
        """Whether a complete save with files of those patterns is passed."""
        if rank.rank == 0 and self._words and settings.resume != "never" and not settings.has_outside_ranks:
            ledger.listeners.append(self._on_ledger_entry)

    @property
    def is_due(self) -> bool:
        # Before a backward pass, a file is a checkpoint only by its name, which is enough for a flag like `--resume`.
        is_in_work = self._protection.has_early_passes or (self._is_flag and self._appends.has_appended)
        return bool(self._unchecked) and is_in_work and not self._training.step

    def _on_ledger_entry(self, entry: Entry) -> None:
        if entry["event"] == history.EARLY_SAVES_CUT and not self._is_flag:
            self._is_passable = False
            self._report(has_save=False)
        if self._training.step or entry["event"] not in ("written", "moved", "removed"):
            return
        path = Path(entry["path"])
        if entry["event"] == "written":
            if entry["kind"] != Kind.STATE or not entry["setup"]:
                return
            self._unchecked.add(path)
            may_spoil = not file_types.is_temporary(path) and (not entry["new"] or pattern(path) not in self._patterns)
        else:
            may_spoil = path in self._newest and not file_types.is_temporary(path)
            if "target" in entry and (path in self._unchecked or path in self._newest):
                self._unchecked.add(Path(entry["target"]))
            self._unchecked.discard(path)
            if may_spoil:
                self._unchecked.update(self._newest - {path})
        if may_spoil:
            self._report(has_save=False)

    def check(self) -> None:
        """Call when a save may be over."""
        if not self.is_due:
            return
        files = set(self._unchecked)
        if any(file_types.is_temporary(file) or not file_types.is_complete(file) for file in files):
            return
        self._unchecked -= files
        self._newest = files
        # The ledger grows with each save, so it is read only for a new kind of file.
        if not (patterns := set(map(pattern, files))) <= self._patterns:
            self._patterns |= patterns
            self._is_passable = self._is_flag or self._can_fill_in()
        self._report(has_save=self._is_passable)

    def _can_fill_in(self) -> bool:
        entries = self._ledger.read()
        is_mixed = history.has_concurrent_groups(entries)
        return not is_mixed and bool(early_checkpoint.choose(self._words, entries).arguments)

    def _report(self, *, has_save: bool) -> None:
        if has_save or self._protection.has_save_to_pass:
            self._protection.has_save_to_pass = has_save
            self._protection.report_no_optimizer()
