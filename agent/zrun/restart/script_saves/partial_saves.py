"""Keeps an incomplete extra save from being taken for a checkpoint, on storage that cannot rename a folder.

In a mounted bucket, a save is moved into place, or deleted, file by file, and a kill can leave a part of it. So a
manifest of its files is first written to a hidden `scratch` folder. The next attempt calls `remove_partial` for that
folder, which removes the save if it has only some of the listed files, and no others.
"""

import json
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from zrun.core.host.atomic_files import write_json
from zrun.core.release import stamp
from zrun.core.storage import moves, reads
from zrun.restart.script_saves.inventory import take_inventory

_MANIFEST: Final = ".partial-save.json"
_COMPARED_BYTES: Final = 1 << 20


@contextmanager
def guarding_against_partial_save(path: Path, scratch: Path, *, source: Path | None = None) -> Iterator[None]:
    """Surround the move of a save from `source` to `path`, or without a source its deletion. Raises OSError."""
    scratch.mkdir(exist_ok=True)
    manifest = {"path": str(path), "source": str(source or ""), "sizes": _sizes_of(source or path)}
    write_json(scratch / _MANIFEST, stamp(manifest))
    try:
        yield
    except OSError:
        with suppress(OSError):
            remove_partial(scratch)
        raise
    with suppress(OSError):  # a manifest that stays behind is later deleted with `scratch`
        (scratch / _MANIFEST).unlink()


def remove_partial(scratch: Path) -> Path | None:
    """Remove the save that an interruption has left incomplete, if any, and return its path. Raises OSError.

    Several ranks may call this at once.
    """
    try:
        manifest = json.loads((scratch / _MANIFEST).read_bytes())
        path = Path(manifest["path"])
        if not _is_incomplete(path, manifest["sizes"], manifest["source"]):
            return None
    except ValueError:  # the manifest was cut off, so no file has been touched
        return None
    except reads.ABSENT:  # there is none, or another rank is removing the save
        return None
    moves.remove_files(path)
    return path


def _is_incomplete(path: Path, sizes: dict[str, int], source: str) -> bool:
    """Return whether `path` has only files of the manifest's `sizes`, some of which are missing or cut off."""
    present = _sizes_of(path)
    if present == sizes or not present.keys() <= sizes.keys():
        return False  # the save is complete, or someone else has added files
    # A file of another size is either a copy that the kill has cut off, or one that the script has written since, which
    # must stay. A deletion, which has no `source`, cuts off no files.
    differing = [name for name, size in present.items() if size != sizes[name]]
    return all(source and _is_cut_off_copy(path / name, Path(source, name)) for name in differing)


def _is_cut_off_copy(copy: Path, original: Path) -> bool:
    """Return whether the last bytes of `copy` are those that `original` has at the same offset."""
    start = max(0, copy.stat().st_size - _COMPARED_BYTES)
    with copy.open("rb") as copy_file, original.open("rb") as original_file:
        copy_file.seek(start)
        original_file.seek(start)
        return original_file.read(_COMPARED_BYTES).startswith(copy_file.read())


def _sizes_of(save: Path) -> dict[str, int]:
    """Return the size of each file by its relative name. Folders, whose facts are empty, are left out."""
    return {name: facts[0] for name, facts in take_inventory(save).items() if facts}
