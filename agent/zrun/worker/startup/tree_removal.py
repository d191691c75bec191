"""Lets the script delete a directory that holds the run directory, as `shutil.rmtree("runs")` does.

zrun's other processes keep writing there, so a plain `rmtree` can find a directory refilled and raise. On NFS, their
open files cannot be deleted at all. What a try leaves of the run directory is therefore renamed out of the tree.

In a copy of the code, `out` may be a link to the project's folder, which `rmtree` would refuse. Only the link is
deleted. The script then begins with an empty folder, as it means to, and other jobs keep their results.
"""

import contextlib
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from zrun.core import env
from zrun.core.hooks.patches import Patches
from zrun.core.storage import reads
from zrun.formats import code_copies
from zrun.watch.rank.context import RankContext

_TRIES: Final = 10


def install(patches: Patches, _rank: RankContext) -> None:
    patches.around("rmtree", _rmtree, optional=True)


def _rmtree(original: Callable[..., None], path: Any, *args: Any, **kwargs: Any) -> None:
    """Stand in for `shutil.rmtree`. Any tree without the run directory goes straight to the original."""
    if env.get(env.PROJECT_COPY) and kwargs.get("dir_fd") is None and (link := _link_to_original(path)):
        link.unlink(missing_ok=True)  # another rank may be doing the same
        return
    run_dir = env.get(env.RUN_DIR)
    if run_dir and kwargs.get("dir_fd") is None and (tree := _tree_around(Path(run_dir), path)):
        for number in range(_TRIES):
            original(path, ignore_errors=True)
            if not os.path.lexists(tree):
                return
            with contextlib.suppress(OSError):
                aside = Path(run_dir).rename(tree.parent / f".zrun-deleted-{os.getpid()}-{number}")
                original(aside, ignore_errors=True)
    original(path, *args, **kwargs)  # what remains is the script's own, and is reported as the script has asked


def _link_to_original(path: Any) -> Path | None:
    """Return `path` if it is a link that zrun has put into the job's copy of the code, in place of a folder."""
    with contextlib.suppress(TypeError, ValueError, OSError):
        link = Path(os.fsdecode(path))
        if not (reads.is_link(link) and reads.is_folder(link)):
            return None
        link = link.parent.resolve() / link.name
        copies = (folder for folder in link.parents if folder.parent.name == code_copies.STORE)
        record = next(map(code_copies.read, copies), None)
        if record is not None and record.is_own(str(link.relative_to(record.tree))):
            return link
    return None


def _tree_around(run_dir: Path, path: Any) -> Path | None:
    """Return `path`, resolved, if it holds the run directory and is something that `rmtree` accepts."""
    with contextlib.suppress(TypeError, ValueError, OSError):
        tree = Path(os.fsdecode(path))
        if reads.is_folder(tree) and not reads.is_link(tree) and run_dir.resolve().is_relative_to(tree.resolve()):
            return tree.resolve()
    return None
