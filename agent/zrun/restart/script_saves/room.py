"""Gives the script the disk space that zrun holds, when one of the script's writes has failed for lack of it.

Free space cannot be checked beforehand, because file systems do not show their quotas. What zrun holds may be the only
copy of the training, so it goes only if the write has failed on the same file system.
"""

import errno
import gc
import os
import re
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, TypeVar

from zrun.watch.guard import Guard
from zrun.watch.rank.context import current_rank

_T = TypeVar("_T")
_FULL: Final = re.compile(
    r"\[errno (28|122)\]|no space left|disk quota"
    r"|unexpected pos \d+ vs|pytorchstreamwriter failed writing|iostream error|\d+ requested and \d+ written",
    re.IGNORECASE,
)
"""ENOSPC and EDQUOT, also as torch and NumPy report them."""
_SHARED_MEMORY: Final = re.compile(r"</torch_|shared memory", re.IGNORECASE)
_PROBE_BLOCK: Final = 1 << 20
_PROBE_BLOCKS: Final = 64
"""A failed write may have freed its last blocks, or its whole file, so one byte would often fit."""


@dataclass(frozen=True, slots=True)
class SpaceHolder:
    """`free` deletes what zrun holds in `directory`, after which it takes no space there again."""

    directory: Path
    free: Callable[[], None]


holders: list[SpaceHolder] = []


def make_room(error: BaseException | None, target: object = None) -> bool:
    """If the script's `error` comes from a full disk, free what zrun holds there. Return whether that may have helped.

    `target` is the path that the script was writing, if the caller knows it.
    """
    rank = current_rank()
    if error is None or not holders or rank.child:
        return False
    with Guard("freeing of disk space", rank.warn):
        full = [one for one in _chain(error) if _is_full(one)]
        if not full:
            return False
        # A writer may stage its file elsewhere, so the error's own file comes first.
        files = [name for one in full if (name := _failed_file(one)) is not None] or _as_paths(target)
        in_the_way = [holder for holder in holders if _has_run_out(holder.directory, files)]
        for holder in in_the_way:
            holder.free()
        return bool(in_the_way)
    return False


def retrying(write: Callable[[], _T], target: object = None) -> _T:
    """Call `write`, and once more if zrun has made room. It must overwrite its file, and use no collective.

    Pass the file's path as `target` only if all of the data goes straight there.
    """
    try:
        return write()
    except Exception as error:
        if not make_room(error, target):
            raise
    gc.collect()  # a writer that the traceback has kept open would flush into the new file
    return write()


def _chain(error: BaseException) -> list[BaseException]:
    chain = [error]
    while (earlier := chain[-1].__cause__ or chain[-1].__context__) is not None and earlier not in chain:
        chain.append(earlier)
    return chain


def _is_full(error: BaseException) -> bool:
    text = str(error)
    return bool(_FULL.search(text)) and not _SHARED_MEMORY.search(text)


def _failed_file(error: BaseException) -> Path | None:
    """A failed copy or move names its source first."""
    if not isinstance(error, OSError):
        return None
    return next(iter(_as_paths(error.filename2, error.filename)), None)


def _as_paths(*names: object) -> list[Path]:
    return [Path(os.fsdecode(name)) for name in names if isinstance(name, str | bytes | os.PathLike)]


def _has_run_out(directory: Path, files: Sequence[Path]) -> bool:
    """Whether the file system of `directory` is the full one. Without the failed `files`, only a write can tell."""
    existing = _nearest_existing(directory)
    if files:
        return any(_nearest_existing(file).stat().st_dev == existing.stat().st_dev for file in files)
    return not _accepts_write(existing)


def _nearest_existing(path: Path) -> Path:
    absolute = path.absolute()
    return next(one for one in (absolute, *absolute.parents) if one.exists())


def _accepts_write(directory: Path) -> bool:
    """Whether a probe fits. Any error but a lack of space says nothing against that."""
    block = os.urandom(_PROBE_BLOCK)  # zeros would take no space on a file system that compresses
    try:
        with tempfile.TemporaryFile(dir=directory) as probe:
            for _ in range(_PROBE_BLOCKS):
                probe.write(block)
            probe.flush()
            os.fsync(probe.fileno())  # NFS reports a full disk only now
    except OSError as error:
        return error.errno not in {errno.ENOSPC, errno.EDQUOT}
    return True
