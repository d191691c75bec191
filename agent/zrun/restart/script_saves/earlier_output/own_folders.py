"""Finds the output folders that a job has created, and that hold nothing of others.

zrun may rename these for a restarted script that refuses to run while they exist. The evidence is the ledger.
"""

import os
import re
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

from zrun.core import env
from zrun.core.storage import reads
from zrun.formats.script_saves import file_types, history
from zrun.formats.script_saves.file_types import Kind
from zrun.formats.script_saves.kept_files import is_folder
from zrun.formats.script_saves.ledger import Entry

CREATED: Final = "created"
"""A ledger event: the script creates this folder, or before its first step this file with a checkpoint's name."""
_WORD: Final = re.compile(r"""[^\s'"`()\[\]<>,;=]+""")
_SMALL_BYTES: Final = 1 << 20
"""A folder without checkpoints or metrics is taken for output only up to this size."""


class OwnFolders:
    """Tells from the ledger which folders zrun may rename without disturbing anyone else.

    A job may have created `outputs` on the way to `outputs/a`, and another job may write to `outputs/b` by now.
    So a folder is the job's own only while the ledger knows every checkpoint in it. Unless the script's error names the
    folder, the ledger must know every folder in it too. All methods may raise OSError.
    """

    def __init__(
        self,
        entries: Sequence[Entry],
        created_before_job: frozenset[Path] = frozenset(),
        moved_by_zrun: Iterable[Path] = (),
    ) -> None:
        """Collect the job's paths from the ledger's `entries`.

        Under srun, the script runs for a while before its tasks become a job. `created_before_job` has the folders and
        files that it has created in that time. Such a file is treated like a folder.
        """
        self._created_before_job = created_before_job
        self._saved = set(history.existing_saved_files(entries)).difference(moved_by_zrun)
        """The files of the script's saves that should still exist."""
        self._framework_saves = _paths(entries, "saved", "saving", "extra-save")
        """The folders of a framework's finished, begun and extra saves. All that is in them is the job's own."""

        # A "training" entry describes a call such as Trainer.train(), and a "made" entry a folder made for a save.
        training_folders = {
            Path(entry["call"].get("directory", "/")) for entry in entries if entry["event"] == "training"
        }
        self._outputs = (
            self._saved
            | self._framework_saves
            | _paths(entries, "made")
            | {path.resolve() for path in training_folders}
        )
        """The saves, the folders that were made for them, and the frameworks' output directories."""

        paths = _paths(entries, CREATED, "written") | _paths(entries, "moved", key="target") | self._outputs
        self._known = {ancestor for path in paths | created_before_job for ancestor in (path, *path.parents)}
        """All that the job has written, and the folders above that."""

        # Never rename a folder that holds the working directory, or zrun's own files.
        in_use = [Path(name).resolve() for name in (".", *env.select((env.RUN_DIR, env.CHECKPOINT_DIR)).values())]
        created = {*filter(is_folder, _paths(entries, CREATED)), *filter(reads.exists, created_before_job)}
        self._renamable = {path for path in created if not _holds(path, in_use)}
        """The folders that the job has created. Each is renamed only if `_is_own` finds nothing of others in it."""

    def named_by(self, text: str) -> frozenset[Path]:
        """Return the job's own folders that an error's `text` names."""
        return _outermost(
            folder for folder in self._mentioned_in(text) if self._is_own(folder, rejects_unknown_folders=False)
        )

    def likely_output_folders(self, arguments: Sequence[str]) -> frozenset[Path]:
        """Return the job's own folders that look like its output, given the script's `arguments`."""
        named_folders = self._mentioned_in(" ".join(arguments))
        # If the arguments name `outputs/a`, that folder is the candidate, and not all of `outputs`.
        their_parents = {parent for folder in named_folders for parent in folder.parents}
        own_folders = _outermost(
            folder for folder in self._renamable - their_parents if self._is_own(folder, rejects_unknown_folders=True)
        )
        return frozenset(folder for folder in own_folders if self._looks_like_output(folder, named_folders))

    def _looks_like_output(self, folder: Path, named_folders: set[Path]) -> bool:
        """Whether the folder holds the training's output, or is a nearly empty one that may have been made for it.

        A large folder without output may be a data set that the script has downloaded, and is left alone.
        """
        is_nearby = folder in named_folders or folder.is_relative_to(Path.cwd()) or folder in self._created_before_job
        return _holds(folder, self._outputs) or (is_nearby and _is_small(folder))

    def _mentioned_in(self, text: str) -> set[Path]:
        """Return the folders that the job has created and that `text` mentions.

        Each word is tried as a path. A name with spaces spans several words, so its relative path is searched for.
        """
        words = {os.path.realpath(word.rstrip(".:!?")) for word in _WORD.findall(text.replace("\0", " "))}
        with_spaces = {folder for folder in self._renamable if " " in folder.name and os.path.relpath(folder) in text}
        return with_spaces | {folder for folder in self._renamable if str(folder) in words}

    def _is_own(self, folder: Path, *, rejects_unknown_folders: bool) -> bool:
        """Return whether the folder holds nothing of others, and is still the one that the job has saved to.

        If all that the job has saved there is gone, someone has put another folder in its place.
        """
        saved = [path for path in self._saved if path.is_relative_to(folder)]
        if saved and not any(map(reads.exists, saved)):
            return False
        return not self._has_foreign(folder, rejects_unknown_folders=rejects_unknown_folders)

    def _has_foreign(self, path: Path, *, rejects_unknown_folders: bool) -> bool:
        """Return whether `path` is or holds a checkpoint that the ledger lacks, or optionally such a folder."""
        # The ledger does not list the contents of these, but they come from this job's framework, zrun or Python.
        if path in self._framework_saves or path.name.startswith((".zrun-", "__pycache__")):
            return False
        if not is_folder(path):
            # Only a checkpoint counts. Any other unknown file, such as a log, is renamed along with the folder.
            return path not in self._known and file_types.kind_of_name(path) is Kind.STATE
        is_foreign = rejects_unknown_folders and path not in self._known
        return is_foreign or any(
            self._has_foreign(part, rejects_unknown_folders=rejects_unknown_folders) for part in path.iterdir()
        )


def _paths(entries: Iterable[Entry], *events: str, key: str = "path") -> set[Path]:
    """Return the real paths in these ledger events. A framework's entries spell a path as the script does."""
    return {Path(entry[key]).resolve() for entry in entries if entry["event"] in events and key in entry}


def _holds(folder: Path, paths: Iterable[Path]) -> bool:
    return any(path.is_relative_to(folder) for path in paths)


def _outermost(folders: Iterable[Path]) -> frozenset[Path]:
    candidates = set(folders)
    return frozenset(folder for folder in candidates if candidates.isdisjoint(folder.parents))


def _is_small(folder: Path) -> bool:
    if reads.is_file(folder):
        return folder.stat().st_size <= _SMALL_BYTES

    total = 0
    for path in reads.walk(folder):
        total += path.lstat().st_size
        if total > _SMALL_BYTES:
            return False
    return True
