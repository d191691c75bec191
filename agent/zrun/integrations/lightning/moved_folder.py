"""Lets a ModelCheckpoint continue in another folder than that of the previous attempt, such as a new `version_N`.

Lightning would forget its scores. Instead, the checkpoints that it has kept are linked into the new folder, which then
ends up as after an uninterrupted run. One that cannot be linked keeps its old path.
"""

import glob
import os
import shutil
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from zrun.core.storage import reads
from zrun.restart.script_saves.extra_saves import is_remote

_PATHS: Final = ("best_model_path", "kth_best_model_path", "last_model_path")


def is_model_checkpoint(callback: Any) -> bool:
    return hasattr(callback, "best_k_models") and hasattr(callback, "dirpath")


def carry_over(trainer: Any, callback: Any, state: dict[str, Any]) -> dict[str, Any]:
    """Return the callback's saved `state`, as if it had always used its present folder. Collective."""
    old_folder = state.get("dirpath")
    new_folder = callback.dirpath
    if old_folder is None or new_folder is None or str(old_folder) == str(new_folder):
        return state

    kept_paths = set(filter(None, [*state.get("best_k_models", ()), *map(state.get, _PATHS)]))
    # One rank makes the links for all. A remote folder, such as s3://..., has no links, so its paths stay as they are.
    new_paths: dict[str, str] = {}
    if trainer.is_global_zero and not is_remote(old_folder) and not is_remote(new_folder):
        new_paths = {path: _link(path, str(old_folder), str(new_folder)) for path in kept_paths}
    new_paths = trainer.strategy.broadcast(new_paths)

    best_and_last_paths = {key: new_paths.get(state[key], state[key]) for key in _PATHS if key in state}
    scores = {new_paths.get(path, path): score for path, score in state.get("best_k_models", {}).items()}
    return state | best_and_last_paths | {"best_k_models": scores, "dirpath": new_folder}


def _link(path: str, old_folder: str, new_folder: str) -> str:
    """Hard-link a checkpoint, and zrun's hidden files beside it. Return its new path, or the old one on an error."""
    with suppress(OSError, ValueError):
        source = Path(path)
        target = Path(new_folder) / source.relative_to(old_folder)
        source.lstat()  # raises if it is gone
        target.parent.mkdir(parents=True, exist_ok=True)
        for entry in (source, *reads.glob(source.parent, f".{glob.escape(source.name)}.zrun-*")):
            if reads.is_folder(entry) and not reads.is_link(entry):
                _link_folder(entry, target.with_name(entry.name))
            else:
                os.link(entry, target.with_name(entry.name), follow_symlinks=False)
        return str(target)
    return path


def _link_folder(source: Path, target: Path) -> None:
    """Raises OSError, and then leaves no empty folders, which could pass for a checkpoint."""
    target.mkdir()
    try:
        shutil.copytree(source, target, copy_function=os.link, dirs_exist_ok=True)
    except OSError:
        shutil.rmtree(target, ignore_errors=True)
        raise
