"""Keeps a framework from taking a file that it could not read for one that its checkpoint lacks.

Trainer asks `os.path.isfile` before it loads its optimizer, its step and its generators. That answers "no" after any
error, and Trainer then trains on without them.
"""

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from stat import S_ISDIR, S_ISREG
from typing import Any

from zrun.core.hooks import patches
from zrun.core.storage import reads
from zrun.watch.rank.context import RankContext


@contextmanager
def until_first_step(rank: RankContext, checkpoint: str) -> Iterator[None]:
    """Double-check each "no" of `os.path.isfile` and `os.path.isdir` for a path in `checkpoint`.

    This lasts until the first step or the end of the block, whichever comes first.
    """
    hooks = patches.acquire("checkpoint-lookups")
    if hooks is None:  # the feature is switched off
        yield
        return

    def end(_step: int = 0) -> None:
        hooks.remove()
        with suppress(ValueError):  # it has ended before
            rank.step_listeners.remove(end)

    hooks.around("path.isfile", _strict_lookup(checkpoint, S_ISREG), on=os.path)
    hooks.around("path.isdir", _strict_lookup(checkpoint, S_ISDIR), on=os.path)
    rank.step_listeners.append(end)
    try:
        yield
    finally:
        end()


def _strict_lookup(checkpoint: str, has_kind: Callable[[int], bool]) -> Callable[..., bool]:
    """Return the hook for `isfile` or `isdir`. `has_kind` is the matching test of a file's mode."""

    def look_up(original: Callable[..., bool], /, *args: Any, **kwargs: Any) -> bool:
        answer = original(*args, **kwargs)
        path = args[0] if args else None
        # A "yes" is reliable, and paths outside the checkpoint are left alone.
        if answer or not isinstance(path, str) or not Path(path).is_relative_to(checkpoint):
            return answer

        # The status is None only if the path is really absent. Any other error is retried, and raises UnreadableError
        # if the storage still fails.
        status = reads.read_or_fail_attempt(path, lambda: reads.find_status(Path(path)))
        return status is not None and has_kind(status.st_mode)

    return look_up
