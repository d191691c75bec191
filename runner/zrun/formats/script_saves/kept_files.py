"""The store of the script's files that zrun keeps from being overwritten, deleted or seen, and later may put back.

It is the folder STORE in the run directory. If a file cannot get there, as from another disk, FALLBACK is used.

Here a `path` is where the script has a file, and a `place` is where zrun keeps it. A place appears only once all of its
content is there, so a kill cannot leave half a file in it.

To protect `out/last.pt` as attempt 1 has left it, a caller gets a name from `name_in`, turns that into candidates with
`places`, and passes those to `keep`. The file is then at the first of these that works:

    RUN_DIR/preserved/attempt-1/out/last.pt
    BESIDE/.zrun-preserved/JOB/attempt-1/out/last.pt

`put_back` or `copy_back` returns it to the script.
"""

import os
import secrets
import shutil
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import product
from pathlib import Path
from typing import Final

from zrun.core.storage import reads

STORE: Final = "preserved"
FALLBACK: Final = ".zrun-preserved"
_BLOCK_BYTES: Final = 1 << 20

Means = Callable[[Path, Path], object]
"""A function `(path, place)` that takes a file's content to a place: `move`, `link` or `copy`. Raises OSError."""
move: Final[Means] = os.rename


def places(store: Path, name: Path, beside: Path) -> list[Path]:
    """Return the places for `name`: in the `store`, and in `beside`, a folder near the script's file."""
    # The store's parent is the run directory, which is named after the job's id.
    return [store / name, beside / FALLBACK / store.parent.name / name]


def name_in(attempt: int, path: Path, workdir: Path) -> Path:
    """Return the relative name for a file as `attempt` has left it. A file outside `workdir` keeps its whole path."""
    base = workdir if path.is_relative_to(workdir) else path.anchor
    return f"attempt-{attempt}" / path.relative_to(base)


def keep(path: Path, candidates: Sequence[Path], *means: Means) -> Path:
    """Store the content of `path` at one of the `candidates`, and return that place. Raises OSError if none works.

    With the means `link` and `copy`, it tries to link to the first place, then to copy there, and then both for the
    second place.

    Several ranks may call this for the same file. So success is judged by whether a place exists, whoever has filled
    it, and a place that exists is never replaced.
    """
    failure = OSError(f"no place for {path}")
    for place, transfer in product(candidates, means):
        is_kept = any(map(os.path.lexists, candidates))
        if not is_kept:
            try:
                place.parent.mkdir(parents=True, exist_ok=True)
                transfer(path, place)
            except OSError as error:  # another file system, no room, no hard links, or another rank was first
                failure = error

    if kept := next(filter(os.path.lexists, candidates), None):
        return kept
    raise failure


def link(path: Path, place: Path) -> None:
    """Keep a file or a whole folder by hard links, which take no space."""
    if is_folder(path):
        unfinished = temporary_name(place)
        try:
            shutil.copytree(path, unfinished, symlinks=True, copy_function=os.link)
            unfinished.rename(place)
        except OSError:
            shutil.rmtree(unfinished, ignore_errors=True)
            raise
    else:
        os.link(path, place, follow_symlinks=False)


def copy(path: Path, place: Path) -> None:
    """Keep a copy of a file, if the disk has room for two."""
    if shutil.disk_usage(place.parent).free < 2 * path.stat().st_size:  # leave room for the next checkpoint
        raise OSError(f"not enough free space in {place.parent}")
    unfinished = temporary_name(place)
    try:
        shutil.copy2(path, unfinished)
        # Give the complete copy its name. A link is tried first because, unlike a rename, it fails if another rank has
        # just filled the place.
        keep(unfinished, [place], link, move)
    finally:
        unfinished.unlink(missing_ok=True)


def means_against(*, in_place: bool) -> tuple[Means, ...]:
    """Return the means that protect a file against what the script is about to do.

    A hard link survives a deletion or a rename. A write `in_place` would change the link's content too, so it needs a
    copy.
    """
    return (copy,) if in_place else (link, copy)


def put_back(place: Path, path: Path, displaced: Sequence[Path]) -> None:
    """Move `place` back to `path`. A file that is in the way goes to one of the places `displaced`. Raises OSError."""
    path.parent.mkdir(parents=True, exist_ok=True)
    if reads.exists(path, follow_links=False):
        # `keep` would take an existing place for success and move nothing, so the rename would destroy the file.
        if any(reads.exists(other, follow_links=False) for other in displaced):
            raise FileExistsError(f"{path} is in the way, and its place {displaced[0]} is taken")
        keep(path, displaced, move)
    place.rename(path)


def copy_back(place: Path, path: Path, size: int) -> None:
    """Give `path` the first `size` bytes of `place`. It writes in place, because the script may have the file open."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with place.open("rb") as kept_file, os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT, 0o666), "wb") as script_file:
        while block := kept_file.read(min(_BLOCK_BYTES, size - script_file.tell())):
            script_file.write(block)
        script_file.truncate()


def delete(folder: Path) -> None:
    """Delete a folder of places, and the store or the fallback around it if that is now empty."""
    shutil.rmtree(folder, ignore_errors=True)
    with suppress(OSError):  # it holds something else
        if folder.parent.name == STORE:
            folder.parent.rmdir()
        elif folder.parent.parent.name == FALLBACK:
            folder.parent.rmdir()
            folder.parent.parent.rmdir()


def is_folder(path: Path) -> bool:
    return reads.is_folder(path) and not reads.is_link(path)


def files_of(root: Path) -> list[Path]:
    """Return what is in a folder, at any depth and without the folders, or else `root` itself."""
    return [path for path in reads.walk(root) if not reads.is_folder(path)] if is_folder(root) else [root]


def temporary_name(place: Path) -> Path:
    return place.with_name(f".{secrets.token_hex(4)}.tmp")
