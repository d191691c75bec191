"""Finds the output folders that a job has created, and that hold nothing of others."""

import os
import re
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

from zrun.core import env
from zrun.formats.script_saves import file_types, history
from zrun.formats.script_saves.file_types import Kind
from zrun.formats.script_saves.kept_files import is_folder
from zrun.formats.script_saves.ledger import Entry

CREATED: Final = "created"
"""A ledger event: the script creates this folder, or before its first step this file with a checkpoint's name."""
_WORD: Final = re.compile(r"""[^\s'"`()\[\]<>,;=]+""")
_SMALL_BYTES: Final = 1 << 20


class OwnFolders:
    """A job may have created `outputs` on the way to `outputs/a`, and another job may write to `outputs/b` by now.

    So a folder is the job's own only while the ledger knows every checkpoint in it. Unless the script's error names the
    folder, the ledger must know every folder in it too. All methods may raise OSError.
    """

    def __init__(self, entries: Sequence[Entry]) -> None:
        self._saved = set(history.replay(entries))
        self._whole = _paths(entries, "saved", "saving", "extra-save")
        """A framework's checkpoints, whose parts need no check."""
        trainings = {Path(entry["call"].get("directory", "/")) for entry in entries if entry["event"] == "training"}
        self._outputs = self._saved | self._whole | _paths(entries, "made") | {path.resolve() for path in trainings}
        paths = _paths(entries, CREATED, "written") | _paths(entries, "moved", key="target") | self._outputs
        self._known = {one for path in paths for one in (path, *path.parents)}
        in_use = [Path(name).resolve() for name in (".", *env.select((env.RUN_DIR, env.CHECKPOINT_DIR)).values())]
        self._created = {one for one in _paths(entries, CREATED) if is_folder(one) and not _holds(one, in_use)}

    def named_by(self, text: str) -> frozenset[Path]:
        """Return those that an error's `text` names."""
        return _outermost(one for one in self._found_in(text) if self._is_own(one, strict=False))

    def likely(self, arguments: Sequence[str]) -> frozenset[Path]:
        """Return those that hold the training's output, or next to nothing. The latter rule spares a data set."""
        given = self._found_in(" ".join(arguments))
        above_given = {parent for one in given for parent in one.parents}
        own = _outermost(one for one in self._created - above_given if self._is_own(one, strict=True))
        nearby = {one for one in own if one in given or one.is_relative_to(Path.cwd())}
        return frozenset(one for one in own if _holds(one, self._outputs) or (one in nearby and _is_small(one)))

    def _found_in(self, text: str) -> set[Path]:
        """A word may be any path to a folder. A name with spaces is found by its usual spellings."""
        words = {os.path.realpath(word.rstrip(".:!?")) for word in _WORD.findall(text.replace("\0", " "))}
        spaced = {one for one in self._created if " " in one.name and os.path.relpath(one) in text}
        return spaced | {one for one in self._created if str(one) in words}

    def _is_own(self, folder: Path, *, strict: bool) -> bool:
        """If all that the job has saved there is gone, someone has put another folder in its place."""
        saved = [path for path in self._saved if path.is_relative_to(folder)]
        return (not saved or any(map(Path.exists, saved))) and not self._has_foreign(folder, strict=strict)

    def _has_foreign(self, path: Path, *, strict: bool) -> bool:
        if path in self._whole or path.name.startswith((".zrun-", "__pycache__")):
            return False
        if not is_folder(path):
            return path not in self._known and file_types.kind_of_name(path) is Kind.STATE
        is_foreign = strict and path not in self._known
        return is_foreign or any(self._has_foreign(part, strict=strict) for part in path.iterdir())


def _paths(entries: Iterable[Entry], *events: str, key: str = "path") -> set[Path]:
    """A framework's entries spell a path as the script does."""
    return {Path(entry[key]).resolve() for entry in entries if entry["event"] in events and key in entry}


def _holds(folder: Path, paths: Iterable[Path]) -> bool:
    return any(path.is_relative_to(folder) for path in paths)


def _outermost(folders: Iterable[Path]) -> frozenset[Path]:
    found = set(folders)
    return frozenset(one for one in found if found.isdisjoint(one.parents))


def _is_small(folder: Path) -> bool:
    total = 0
    for path in folder.rglob("*"):
        total += path.lstat().st_size
        if total > _SMALL_BYTES:
            return False
    return True
