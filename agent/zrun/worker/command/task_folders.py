"""Keeps `os.makedirs(output)` from failing when a task of srun runs its script a second time.

Tasks that join into one job start again from their first line (tasks.py), and find the folders of their first start. So
those folders are recorded, and each may be created once more without FileExistsError. This applies only to the task's
first rank: after a fault, a script may take an existing folder as the sign to resume.
"""

import json
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from zrun.core import env
from zrun.core.hooks import patches
from zrun.core.hooks.patches import Patches

_MOST: Final = 1000
"""The most folders that are recorded, because a task that joins no group keeps the hook for good."""
_created: Final[list[str]] = []


def record(hooks: Patches) -> None:
    """Begin to record the folders that this process creates."""

    def mkdir(original: Callable[..., None], /, path: Any, *args: Any, **kwargs: Any) -> None:
        original(path, *args, **kwargs)
        if len(_created) < _MOST and kwargs.get("dir_fd") is None:
            _created.append(_absolute(path))

    hooks.around("mkdir", mkdir)


def hand_over(private_folder: Path) -> dict[str, str]:
    """Return the variables for the rank. Never raises, because the other tasks are starting again."""
    file = private_folder / f"folders-{os.getpid()}.json"
    with suppress(OSError):
        file.write_text(json.dumps(_created))
        return {env.TASK_FOLDERS: str(file)}
    return {}


def allow_again() -> None:
    """Let the script create each recorded folder once more. Call in a rank before its script."""
    file = Path(env.get(env.TASK_FOLDERS))
    if not file.is_file():
        return
    folders = set(json.loads(file.read_text()))
    file.unlink()

    def mkdir(original: Callable[..., None], /, path: Any, *args: Any, **kwargs: Any) -> None:
        try:
            original(path, *args, **kwargs)
        except FileExistsError:
            if _absolute(path) not in folders:
                raise
        folders.discard(_absolute(path))

    if folders and (hooks := patches.acquire("task-folders")):
        hooks.around("mkdir", mkdir)


def _absolute(path: Any) -> str:
    return str(Path(os.fsdecode(path)).absolute())
