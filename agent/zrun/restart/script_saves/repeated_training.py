"""Ends a restart that starts over, although the script had saved its weights just before its own error.

The coordinator says whether the restart follows such an error; see decisions/job/recovery/late_errors.py. The agent
then puts back the files that original_keeper.py has kept.
"""

import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from zrun.core import env
from zrun.core.diagnosis.risks import TRAINING_REPEATED
from zrun.core.storage import reads
from zrun.core.strings.commands import quote_command
from zrun.formats.script_saves import file_types, history, kept_files
from zrun.formats.script_saves.file_types import Holds
from zrun.formats.script_saves.history import SaveId
from zrun.formats.script_saves.ledger import Entry, Ledger
from zrun.formats.script_saves.save_replay import replay_saves
from zrun.formats.script_saves.saves import Save, pattern
from zrun.restart.verify.results import end_job
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.since_save import SinceSave

_IN_CLEANUP: Final = "saved-in-cleanup"
"""A ledger event: the save of `step` was begun only after an exception, which may have interrupted the training."""
_HINT: Final = (
    "fix the error. zrun cannot tell whether the training was over, so check that step before you use the weights. To "
    "train again from step 1, run {resume}"
)


def note_save(rank: RankContext, ledger: Ledger, step: int, path: Path) -> None:
    """Call on the training thread, for each file of the save after `step`."""
    since_save = rank.part(SinceSave)
    if sys.exc_info()[1] is None:
        since_save.note_save(step, pattern(path.name))
    elif since_save.step != step:
        ledger.append(_IN_CLEANUP, step=step)


def end_if_repeated(rank: RankContext, earlier_entries: Sequence[Entry], backup_dir: Path, new_entry: Entry) -> None:
    """Listen to the ledger, which learns that the script has loaded no save before the script makes a new one."""
    if new_entry["event"] != "ignored":
        return
    save_id = SaveId(*rank.settings.late_error)
    entries = [entry for entry in earlier_entries if entry["attempt"] <= save_id.attempt]
    save = next((save for save in replay_saves(entries) if save.id == save_id), None)
    if save is None or _is_of_cleanup(save_id, entries):
        return

    backups = _find_backups(entries, backup_dir)
    files = [path for path in save.state_files if _may_hold_weights(save, path)]
    if not files or not all(file_types.is_complete(backups.get(path, path)) for path in files):
        return

    place = os.path.commonpath(files)
    what = (
        f"the script had saved its weights of step {save_id.step} in {place}, and a restart does not load them, but "
        "would train from step 1 again"
    )
    end_job(rank, TRAINING_REPEATED, what, _HINT.format(resume=quote_command("resume", env.get(env.JOB))))


def _is_of_cleanup(save_id: SaveId, entries: Sequence[Entry]) -> bool:
    return any(entry["event"] == _IN_CLEANUP and (entry["attempt"], entry["step"]) == save_id for entry in entries)


def _may_hold_weights(save: Save, path: Path) -> bool:
    # Trained tensors may go unrecognized in safetensors, as after the merge of an adapter.
    return path.suffix == ".safetensors" or Holds.WEIGHTS in save.contents_by_file.get(path, Holds.WEIGHTS)


def _find_backups(entries: Sequence[Entry], backup_dir: Path) -> dict[Path, Path]:
    """Return where zrun has preserved the files that the restarted script has deleted or replaced."""
    places = {
        path: backup_dir / kept_files.name_in(file.attempt, path, Path.cwd())
        for path, file in history.existing_saved_files(entries).items()
    }
    return {path: place for path, place in places.items() if reads.is_file(place)}
