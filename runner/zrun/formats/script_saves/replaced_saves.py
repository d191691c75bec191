"""Stores the earlier saves that a resumed script has replaced, such as its `best.pt`. Nothing is ever copied.

Each attempt has a folder for what it replaces, at the first of these that is on the file's own file system:

    RUN_DIR/preserved/replaced-in-attempt-2/out/best.pt
    BESIDE/.zrun-preserved/JOB/replaced-in-attempt-2/out/best.pt

`path` and `place` are as in kept_files.py. The *first copy* of a save is the oldest that is still there.

The other rules that keep a save record it too, with PRESERVED. Those copies are the last to make room for a write.
"""

import os
import stat
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from zrun.core.storage import reads
from zrun.formats.script_saves import kept_files, originals
from zrun.formats.script_saves.ledger import Entry, Ledger
from zrun.formats.script_saves.saves import pattern

KEPT: Final = "kept-before-replacement"
"""A ledger event: the content of `path` is now also at `place`, which lies in the attempt's `folder`."""
PRESERVED: Final = "preserved-save"
"""A ledger event with the same fields, for a save that another rule keeps. Its `folder` may have other files too."""
EVENTS: Final = (KEPT, PRESERVED)
GIVEN_UP: Final = "replaced-saves-given-up"
"""A ledger event: the copies were deleted for a write that zrun could not repeat, so later attempts make none."""


@dataclass(frozen=True, slots=True)
class Copies:
    """Copies that are deleted together: a folder's first copies of one series, its later ones, or its PRESERVED."""

    folder: Path
    attempt: int
    are_first: bool
    is_last_resort: bool
    places: set[Path]

    @property
    def store(self) -> Path:
        return self.folder.parent


def list_candidates(store: Path, attempt: int, root: Path, *, has_own_folder: bool) -> list[Path]:
    """Return the folders that may take the files of `root`, which is the file or folder that the script replaces."""
    name = Path(f"replaced-in-attempt-{attempt}")
    # The script may clear its output folder, or take its entries for checkpoints. So try to stay outside of it.
    nearby = reversed(root.parents[: 3 if has_own_folder else 2])
    return list(dict.fromkeys(place for beside in nearby for place in kept_files.places(store, name, beside)))


def record_preserved(ledger: Ledger, store: Path, path: Path, place: Path) -> None:
    """Record a `place` that `kept_files.places` has returned for this `store`."""
    folder = next(
        folder for folder in place.parents if folder.parent == store or folder.parent.parent.name == kept_files.FALLBACK
    )
    ledger.append(PRESERVED, path=str(path), place=str(place), folder=str(folder))


def find_folders(entries: Sequence[Entry]) -> dict[Path, int]:
    """Return the folders that have been made, oldest first, each with its attempt. Some may be gone."""
    return {Path(entry["folder"]): entry["attempt"] for entry in entries if entry["event"] == KEPT}


def list_copies(entries: Sequence[Entry]) -> list[Copies]:
    """Return what is still there, in the order in which it may go: the later copies, oldest first, and then the first.

    The oldest first copy follows the others, because no restart had yet made the script forget its best score. The
    PRESERVED come last, and not at all while zrun may yet end a restart and put them back. Raises OSError.
    """
    events = EVENTS if originals.find_open_restart(entries) is None else (KEPT,)
    first_attempts: dict[str, int] = {}
    groups: dict[tuple[Path, str], Copies] = {}
    for entry in entries:
        if entry["event"] not in events or not reads.exists(place := Path(entry["place"])):
            continue
        folder = Path(entry["folder"])
        name = place.relative_to(folder)
        # fold-1/best.pt and fold-2/best.pt are two saves. best-0.41.pt and best-0.39.pt, for which it went, are one.
        save = str(name) if reads.exists(Path(entry["path"])) else pattern(name)
        is_last_resort = entry["event"] == PRESERVED
        is_first = not is_last_resort and first_attempts.setdefault(save, entry["attempt"]) == entry["attempt"]
        copies = Copies(folder, entry["attempt"], is_first, is_last_resort, set())
        groups.setdefault((folder, pattern(name) if is_first else ""), copies).places.add(place)

    newest_first = list(reversed(groups.values()))
    return [
        *(copies for copies in groups.values() if not copies.are_first and not copies.is_last_resort),
        *(copies for copies in newest_first if copies.are_first),
        *(copies for copies in newest_first if copies.is_last_resort),
    ]


def choose(candidates: Sequence[Copies], shortage: int) -> list[Copies]:
    """Return the leading ones that free `shortage` bytes, or else all that free any."""
    chosen = []
    for copies in candidates:
        if shortage > 0 and (size := measure(copies)):
            chosen.append(copies)
            shortage -= size
    return chosen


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


def measure(copies: Copies) -> int:
    """Return the bytes that their deletion frees. Another rank may be deleting them."""
    with suppress(OSError):
        return sum(status.st_size for place in copies.places if (status := place.lstat()).st_nlink == 1)
    return 0
