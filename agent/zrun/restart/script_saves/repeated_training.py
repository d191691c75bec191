"""Ends a restart that starts over, although the script had saved its weights just before its own error.

The coordinator says whether the restart follows such an error; see decisions/job/recovery/late_errors.py. A script that
has only ever exported its weights does not start again. Any other gets a trial, which shows whether it loads its save.
If it does not, the agent puts back the files that keeping/original_keeper.py has kept.
"""

import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NoReturn, Protocol

from zrun.core.diagnosis.risks import TRAINING_REPEATED
from zrun.formats.script_saves import file_types
from zrun.formats.script_saves.file_types import Holds, Kind
from zrun.formats.script_saves.history import SaveId
from zrun.formats.script_saves.ledger import Entry, Ledger
from zrun.formats.script_saves.save_replay import replay_saves
from zrun.formats.script_saves.saves import Save
from zrun.restart.script_saves.latest import is_export
from zrun.restart.verify.results import describe_resume_command, end_job
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.since_save import SinceSave

_IN_CLEANUP: Final = "saved-in-cleanup"
"""A ledger event: the save of `step` was begun only after an exception, which may have interrupted the training."""
_HINT: Final = (
    "fix the error. zrun cannot tell whether the training was over, so check that step before you use the weights. To "
    "start the script again all the same, run {resume}"
)


def note_save(rank: RankContext, ledger: Ledger, step: int) -> None:
    """Call on the training thread, for each file of the save after `step`."""
    since_save = rank.part(SinceSave)
    if sys.exc_info()[1] is None:
        since_save.note_save(step)
    elif since_save.step != step:
        ledger.append(_IN_CLEANUP, step=step)


class Originals(Protocol):
    """The part of original_keeper.py that is needed here."""

    def hold(self, paths: Sequence[Path]) -> None: ...

    def find_places(self) -> dict[Path, Path]: ...


class RepeatedTraining:
    """Follows one process of a restart after a late error. `entries` are those of all earlier attempts."""

    def __init__(self, rank: RankContext, entries: Sequence[Entry], originals: Originals) -> None:
        self._rank = rank
        self._entries = entries
        self._originals = originals
        self._save = _find_last_save(SaveId(*rank.settings.late_error), entries)

    def before_script(self) -> list[Path]:
        """End the job if nothing suggests that the script resumes. Otherwise keep its save, and return the files."""
        if (save := self._find_intact_save()) is None:
            return []
        if not self._rank.settings.restart_args and not _may_resume(save, self._entries):
            self._end(save, "a restart would probably train from step 1 again, since no save has the optimizer's state")
        try:
            self._originals.hold(list(save.files))
        except OSError as error:
            self._end(save, f"a restart might delete them, and zrun cannot keep a copy ({error})")
        return list(save.files)

    def on_ledger_entry(self, entry: Entry) -> None:
        """The ledger learns that the script has loaded no save before the script makes a new one."""
        if entry["event"] == "ignored" and (save := self._find_intact_save()) is not None:
            self._end(save, "a restart does not load them, but would train from step 1 again")

    def _find_intact_save(self) -> Save | None:
        if self._save is None:
            return None
        places = self._originals.find_places()
        is_intact = all(file_types.is_complete(places.get(path, path)) for path in _list_weights(self._save))
        return self._save if is_intact else None

    def _end(self, save: Save, reason: str) -> NoReturn:
        place = os.path.commonpath(_list_weights(save))
        what = f"the script had saved its weights of step {save.id.step} in {place}, and {reason}"
        end_job(self._rank, TRAINING_REPEATED, what, _HINT.format(resume=describe_resume_command()))


def _find_last_save(save_id: SaveId, earlier_entries: Sequence[Entry]) -> Save | None:
    """Return the save with weights that the script has made just before its error, if there is one."""
    entries = [entry for entry in earlier_entries if entry["attempt"] <= save_id.attempt]
    if any(entry["event"] == _IN_CLEANUP and (entry["attempt"], entry["step"]) == save_id for entry in entries):
        return None
    return next((save for save in replay_saves(entries) if save.id == save_id and _list_weights(save)), None)


def _list_weights(save: Save) -> list[Path]:
    # Trained tensors may go unrecognized in safetensors, as after the merge of an adapter.
    return [
        path
        for path in save.state_files
        if path.suffix == ".safetensors" or Holds.WEIGHTS in save.contents_by_file.get(path, Holds.WEIGHTS)
    ]


def _may_resume(last_save: Save, entries: Sequence[Entry]) -> bool:
    """Whether the script has ever loaded one of the job's saves, or one of those may hold an optimizer's state."""
    if any(entry["event"] in ("resumed", "warmed-up") for entry in entries):
        return True
    contents = [entry.get("holds") for entry in entries if entry["event"] == "written" and entry["kind"] == Kind.STATE]
    return not is_export(last_save) or any(holds is None or holds & Holds.OPTIMIZER for holds in contents)
