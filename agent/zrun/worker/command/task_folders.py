"""Records the files and folders that a task of srun creates before it starts again.

Tasks that join into one job run their script a second time (tasks.py), and it may refuse what its first start has left.
So the job gets a list of those paths, and treats them as its earlier output (restart/script_saves/earlier_output).
ZRUN_TASK_FOLDERS names that list in a rank, until the script has come as far as its first start.
"""

import json
import os
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from zrun.core import env
from zrun.core.hooks.patches import Patches

_MOST: Final = 10_000
"""The most paths that are looked at, because a task that joins no group keeps the hook for good."""
_was_new: Final[dict[str, bool]] = {}


def record(hooks: Patches) -> None:
    """Begin to record the paths that this process creates."""
    hooks.listen(_note)


def _note(event: str, arguments: tuple[Any, ...]) -> None:
    if len(_was_new) >= _MOST or (event == "open" and not arguments[2] & os.O_CREAT):
        return

    name = arguments[1] if event == "os.rename" else arguments[0]
    with suppress(TypeError, ValueError, OSError):  # a descriptor, or a name that the operation itself will reject
        path = str(Path(os.fsdecode(name)).absolute())
        if path not in _was_new and "__pycache__" not in path:
            _was_new[path] = not os.path.lexists(path)


def hand_over(private_folder: Path) -> dict[str, str]:
    """Return the variables for the rank. Never raises, because the other tasks are starting again."""
    places = env.select((env.RUN_DIR, env.SPOOL_DIR, env.ATTEMPT_DIR, env.SHM_DIR)).values()
    zruns_folders = tuple(f"{os.path.realpath(place)}/" for place in (str(private_folder), *places))
    file = private_folder / f"folders-{os.getpid()}.json"

    with suppress(OSError):
        looked_at = _was_new.copy()  # another thread may be writing
        paths = [Path(path) for path, was_new in looked_at.items() if was_new and os.path.lexists(path)]
        real_paths = [str(path.resolve()) for path in paths if not path.is_symlink()]
        file.write_text(json.dumps([path for path in real_paths if not path.startswith(zruns_folders)]))
        return {env.TASK_FOLDERS: str(file)}
    return {}
