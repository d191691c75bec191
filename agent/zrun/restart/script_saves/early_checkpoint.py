"""Chooses the save that `restart.args` passes to a script without steps, as when it has no torch optimizer.

zrun knows no trained tensors then, so it cannot tell a checkpoint from another file of `torch.save`, such as
predictions. It passes a save only if the script has written no other kind of file that might be the checkpoint.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from zrun.formats.script_saves.file_types import Kind, is_temporary
from zrun.formats.script_saves.ledger import Entry
from zrun.formats.script_saves.save_replay import replay_early_saves
from zrun.formats.script_saves.saves import Save, named_best, pattern
from zrun.restart.script_saves import latest
from zrun.restart.script_saves.latest import Checkpoint


@dataclass(frozen=True, slots=True)
class FilledArguments:
    arguments: list[str] = field(default_factory=list)
    obstacle: str = ""
    """Why there are no arguments, although there is a complete save."""


def choose(words: Sequence[str], entries: Sequence[Entry]) -> FilledArguments:
    """Fill in the placeholders of `restart.args` from the ledger's `entries`. Raises OSError."""
    saves = replay_early_saves(entries)
    checkpoint = latest.newest_complete(saves)
    if checkpoint is None:
        return FilledArguments()

    placeholders = {name for word in words for name in latest.PLACEHOLDER.findall(word)}
    files = {file for save in saves for file in _list_candidates(save)}
    if (rival := _find_rival(checkpoint, files, by_folder=placeholders == {"dir"})) is not None:
        return FilledArguments(obstacle=f"zrun cannot tell whether the checkpoint is {checkpoint.path} or {rival}")
    if "step" in placeholders and checkpoint.number is None:
        return FilledArguments(
            obstacle=f"zrun counts no steps, and the name of {checkpoint.path} has no number for {{step}}"
        )
    return FilledArguments([checkpoint.fill_placeholders(word) for word in words])


def _list_candidates(save: Save) -> list[Path]:
    """Return the state files, including a copy of the best model, which may be the script's only checkpoint."""
    best_files = [file for file, kind in save.files.items() if kind is Kind.STATE and any(named_best(file))]
    return [*save.state_files, *(file for file in best_files if not is_temporary(file))]


def _find_rival(checkpoint: Checkpoint, files: set[Path], *, by_folder: bool) -> Path | None:
    """Return a file that would be passed by another name, apart from its numbers."""
    path = Path(checkpoint.path)
    for file in sorted(files):
        is_alike = Path(pattern(file)).is_relative_to(pattern(path))
        if is_alike or (by_folder and pattern(file.parent) == pattern(checkpoint.folder)):
            continue
        # A copy of the best model is no rival, unless the chosen save lacks its tensors.
        if not any(named_best(file)) or not _has_tensors_of(file, [own for own in files if own.is_relative_to(path)]):
            return file
    return None


def _has_tensors_of(other: Path, files: Sequence[Path]) -> bool:
    from zrun.formats.script_saves.torch_archive import read_storage_sizes  # zipfile slows a rank's start

    sizes = read_storage_sizes(other)
    return bool(sizes) and sizes <= {size for file in files for size in read_storage_sizes(file)}
