"""Warns of a script that overwrites its only checkpoint in place, and reports a file that a fault has thus destroyed.

zrun does not redirect such a save: keeping the old file until the new one is whole would double the room that it needs.
"""

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from zrun.core.diagnosis.risks import CHECKPOINT_DESTROYED, ResumeRiskError
from zrun.core.storage import reads
from zrun.formats.script_saves import file_types
from zrun.formats.script_saves.file_types import Holds, Kind
from zrun.formats.script_saves.ledger import Ledger
from zrun.formats.script_saves.save_replay import replay_saves
from zrun.formats.script_saves.saves import Save
from zrun.restart.script_saves import staging
from zrun.watch.process.file_events import FileEvent, Operation
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.training import StepSource, training_of

_WARNED: Final = "warned-of-overwrite"
"""A ledger event, so that the job warns once, and not each of its attempts."""


class OverwriteWarning:
    """Judges rank 0's first overwrite of a file with an optimizer's state, because that takes a read of the ledger."""

    def __init__(self, rank: RankContext, ledger: Ledger) -> None:
        self._rank = rank
        self._ledger = ledger
        self._has_judged = False
        self._step = 0
        self._created_paths: set[Path] = set()
        """The files that the save after `_step` has created. With `torch.save(state, file)`, each is reported twice."""

    def on_event(self, event: FileEvent) -> None:
        if self._has_judged or self._rank.rank != 0 or event.operation is not Operation.WRITE:
            return
        # Under a framework, zrun has a state of its own. An extra save is written under another name.
        training = training_of(self._rank)
        if not training.step or training.source is StepSource.FRAMEWORK or staging.current() is not None:
            return
        if file_types.is_temporary(event.path) or self._is_new(event.path, training.step):
            return
        if Holds.OPTIMIZER not in (event.state_parts or Holds(0)):
            return

        entries = [entry for entry in self._ledger.read() if entry["rank"] == 0]
        files = _checkpoint_files(replay_saves(entries))
        self._has_judged = bool(files)  # otherwise the file is an earlier job's, and the next save tells
        has_warned = any(entry["event"] == _WARNED for entry in entries)
        if not has_warned and files == {event.path}:
            self._ledger.append(_WARNED)
            self._rank.warn(
                "the script overwrites its checkpoint in place, and zrun knows of no other, so a fault during a save "
                f"would destroy it. {_advise_safe_save(event.path)}"
            )

    def _is_new(self, path: Path, step: int) -> bool:
        """Note a write, and return whether its file did not exist before the save after `step`."""
        if step != self._step:
            self._step = step
            self._created_paths.clear()
        if not reads.exists(path):
            self._created_paths.add(path)
        return path in self._created_paths


def _checkpoint_files(saves: Sequence[Save]) -> set[Path]:
    """Return the existing files that hold an optimizer's state, or whose contents zrun has not seen."""
    return {
        path
        for save in saves
        for path, kind in save.files.items()
        if kind is Kind.STATE and Holds.OPTIMIZER in save.contents_by_file.get(path, Holds.OPTIMIZER)
    }


def _advise_safe_save(path: Path) -> str:
    temporary = f"{path}.tmp"
    return f"Save it with `torch.save(state, {temporary!r})`, and then `os.replace({temporary!r}, {str(path)!r})`."


def find_destroyed_files(save: Save) -> list[Path]:
    """Return the files that existed before this save, and that it has left incomplete."""
    overwritten = [] if save.finished else [path for path in save.state_files if path not in save.created_paths]
    return [path for path in overwritten if reads.exists(path) and not file_types.is_complete(path)]


def report_destroyed(rank: RankContext, save: Save, path: Path, *, has_other: bool, is_of_library: bool) -> None:
    """Say what has happened to the file. `has_other` means that the job has another checkpoint."""
    what = f"the save after step {save.id.step} was cut off while it overwrote {path}, which has destroyed that file"
    if has_other:
        if rank.rank == 0:
            rank.warn(what)
        return
    advice = "Give each save a folder of its own." if path.suffix == ".distcp" else _advise_safe_save(path)
    if is_of_library:  # the user cannot change how it saves
        advice = "The library writes that file in place, so the same happens without zrun."
    with suppress(ResumeRiskError):  # under `checkpoint.strict`, the coordinator ends the job
        rank.report_risk(CHECKPOINT_DESTROYED, f"{what}; the job has no other checkpoint", advice)
