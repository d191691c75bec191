"""Lists and validates Lightning's checkpoints without unpickling them.

A checkpoint has a *seal* if zrun has recorded that it is complete, and of which step it is.
"""

import re
from pathlib import Path
from typing import Any, Final

from zrun.core.storage import reads
from zrun.restart.resume.chooser import Candidate, seal_of
from zrun.restart.script_saves.extra_saves import is_remote

_STEP: Final = re.compile(r"step=(\d+)")
_VERSION: Final = re.compile(r"version_\d+")


def checkpoint_dirs(trainer: Any) -> list[Path]:
    """Return the local ModelCheckpoint directories, including those of other `version_N` runs."""
    folders: list[Path] = []
    for callback in trainer.checkpoint_callbacks:
        dirpath = getattr(callback, "dirpath", None)
        if dirpath is None or is_remote(dirpath):
            continue
        folder = Path(dirpath).absolute()
        folders.append(folder)
        # Lightning's loggers number their folders, so an earlier attempt may have saved in another `version_N`.
        if _VERSION.fullmatch(folder.parent.name):
            folders += sorted(reads.glob(folder.parent.parent, f"version_*/{folder.name}"))
    return list(dict.fromkeys(folders))


def is_in_checkpoint_dir(trainer: Any, path: Path) -> bool:
    folders = (getattr(callback, "dirpath", None) for callback in trainer.checkpoint_callbacks)
    return any(path.is_relative_to(Path(folder).absolute()) for folder in folders if folder)


def search_dirs(trainer: Any) -> list[Path]:
    """Return the directories to search, at least one. Requested saves go to the first."""
    return checkpoint_dirs(trainer) or [Path(trainer.default_root_dir).absolute()]


def list_checkpoints(folders: list[Path]) -> list[Candidate]:
    """List the checkpoints, newest first, without symbolic links such as a `last.ckpt` that points to one of them."""
    candidates = [to_candidate(entry) for folder in folders for entry in _list_dir(folder)]
    return sorted(candidates, key=lambda candidate: (candidate.step, candidate.path.name), reverse=True)


def _list_dir(folder: Path) -> list[Path]:
    entries = reads.read_or_fail_attempt(folder, lambda: reads.list_folder(folder))
    return [entry for entry in entries if entry.suffix == ".ckpt" and not reads.is_link(entry)]


def to_candidate(path: Path) -> Candidate:
    """Return a candidate with the step from its seal or its file name, or -1 if neither has one."""
    sealed = seal_of(path)
    if sealed is not None:
        return Candidate(path, sealed.step)
    match = _STEP.search(path.name)
    return Candidate(path, int(match[1]) if match else -1)


def find_defect(path: Path) -> str | None:
    """Return the defect of a checkpoint without a seal, or None. Raises OSError."""
    if not reads.exists(path):
        return "it does not exist"
    # DeepSpeed's folder. It writes `latest` last, but that may be left from an earlier save, so check the other files.
    if reads.exists(path / "latest"):
        files = [file for folder in reads.list_folder(path) for file in reads.list_folder(folder)]
        states = [file for file in files if file.name.endswith("_states.pt")]
        is_complete = states and all(map(reads.is_complete_zip, states))
        return None if is_complete else "a file of DeepSpeed is missing or truncated"
    # A sharded checkpoint, as FSDP writes it.
    if reads.is_folder(path):
        complete = reads.exists(path / ".metadata") or reads.exists(path / "meta.pt")
        return None if complete else "its metadata is missing: the save was interrupted"
    # An ordinary checkpoint is one file of `torch.save`, which is a zip archive.
    return None if reads.is_complete_zip(path) else "it is truncated"


def set_sampler_epoch(loaders: list[Any], epoch: int) -> None:
    """Call `set_epoch` on the samplers that have it."""
    for loader in loaders:
        for name in ("sampler", "batch_sampler"):
            set_epoch = getattr(getattr(loader, name, None), "set_epoch", None)
            if callable(set_epoch):
                set_epoch(epoch)
