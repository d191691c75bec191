"""Lets the script delete a directory that holds the run directory, as `shutil.rmtree("runs")` does.

zrun's other processes keep writing there, so a plain `rmtree` can find a directory refilled and raise. On NFS, their
open files cannot be deleted at all. What a try leaves of the run directory is therefore renamed out of the tree.
"""

import contextlib
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from zrun.core import env
from zrun.core.hooks.patches import Patches
from zrun.core.storage import reads
from zrun.watch.rank.context import RankContext

_TRIES: Final = 10


def install(patches: Patches, _rank: RankContext) -> None:
    patches.around("rmtree", _rmtree, optional=True)


def _rmtree(original: Callable[..., None], path: Any, *args: Any, **kwargs: Any) -> None:
    """Stand in for `shutil.rmtree`. Any tree without the run directory goes straight to the original."""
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


def _tree_around(run_dir: Path, path: Any) -> Path | None:
    """Return `path`, resolved, if it holds the run directory and is something that `rmtree` accepts."""
    with contextlib.suppress(TypeError, ValueError, OSError):
        tree = Path(os.fsdecode(path))
        if reads.is_folder(tree) and not reads.is_link(tree) and run_dir.resolve().is_relative_to(tree.resolve()):
            return tree.resolve()
    return None
