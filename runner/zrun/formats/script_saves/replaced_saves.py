"""Stores the earlier saves that a resumed script has replaced, such as its `best.pt`. Nothing is ever copied.

Each attempt has a folder for what it replaces, at the first of these that is on the file's own file system:

    RUN_DIR/preserved/replaced-in-attempt-2/out/best.pt
    BESIDE/.zrun-preserved/JOB/replaced-in-attempt-2/out/best.pt

`path` and `place` are as in kept_files.py.
"""

import os
import stat
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from zrun.formats.script_saves import kept_files
from zrun.formats.script_saves.ledger import Entry

KEPT: Final = "kept-before-replacement"
"""A ledger event: the content of `path` is now also at `place`, which lies in the attempt's `folder`."""


def list_candidates(store: Path, attempt: int, root: Path, *, has_own_folder: bool) -> list[Path]:
    """Return the folders that may take the files of `root`, which is the file or folder that the script replaces."""
    name = Path(f"replaced-in-attempt-{attempt}")
    # The script may clear its output folder, or take its entries for checkpoints. So try to stay outside of it.
    nearby = reversed(root.parents[: 3 if has_own_folder else 2])
    return list(dict.fromkeys(place for beside in nearby for place in kept_files.places(store, name, beside)))


def find_folders(entries: Sequence[Entry]) -> dict[Path, int]:
    """Return the folders that have been made, oldest first, each with its attempt. Some may be gone."""
    return {Path(entry["folder"]): entry["attempt"] for entry in entries if entry["event"] == KEPT}


def keep(path: Path, name: Path, folders: Sequence[Path]) -> Path:
    """Give the file a `name` in one of the folders, unless another rank has. Return that folder. Raises OSError.

    Unlike a rename, a hard link cannot replace what another rank has just kept. So the file normally still has its
    path afterwards, and `detach` completes the rename.
    """
    failure = OSError(f"no place for {path}")
    for folder in folders:
        try:
            kept_files.keep(path, [folder / name], kept_files.link, kept_files.move)
        except OSError as error:
            failure = error
            with suppress(OSError):  # only the empty ones go
                os.removedirs((folder / name).parent)
        else:
            return folder
    raise failure


def is_linked(path: Path, place: Path) -> bool:
    with suppress(FileNotFoundError, NotADirectoryError):
        return os.path.samestat(path.lstat(), place.lstat())
    return False


def detach(path: Path, place: Path) -> None:
    """Leave an empty file with the same permissions at `path`, so that a write there spares `place`. Raises OSError."""
    if is_linked(path, place):
        path.unlink(missing_ok=True)
    with suppress(OSError):  # another rank has created it, or else the script will
        status = place.stat()
        path.touch(0o600, exist_ok=False)
        path.chmod(stat.S_IMODE(status.st_mode))
        os.chown(path, -1, status.st_gid)


def undo_detach(path: Path, place: Path) -> None:
    """Give a file of safetensors its content back if its save has not come about.

    That library writes under a temporary name, so without zrun its failure would have left the old file.
    """
    with suppress(OSError):  # another rank is first, or the place has been given up
        if path.suffix == ".safetensors" and not path.lstat().st_size:
            arrived = kept_files.keep(place, [kept_files.temporary_name(path)], kept_files.link, kept_files.move)
            arrived.replace(path)
            arrived.unlink(missing_ok=True)  # a rename between two names of one file does nothing


def measure(folder: Path) -> int:
    """Return the bytes in an attempt's folder, which another rank may be deleting."""
    with suppress(OSError):
        return sum(path.lstat().st_size for path in kept_files.files_of(folder))
    return 0
