"""Records the files and folders that a task of srun creates before it starts again.

When srun's tasks join into one job, each may have to run its script a second time (tasks/). A script that demands a new
output folder would then fail, because its first start has created that folder.

So the first start records what it creates, and `write_new_paths` lists that in a file, which ZRUN_TASK_FOLDERS names.
Until the second start reaches its process group, restart/script_saves/earlier_output treats those paths like the output
of an earlier attempt.
"""

import json
import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from zrun.core import env
from zrun.core.hooks.patches import Patches
from zrun.core.storage import reads
from zrun.watch.process import file_stream
from zrun.watch.process.file_events import FileEvent, Operation

_MAX_PATHS: Final = 10_000
"""Limits the record, because a task that never creates a process group goes on recording until it exits."""
_was_new: Final[dict[str, bool]] = {}
"""For each path that the script has tried to create, whether it was missing before the first try."""
_hooks: Final[list[Patches]] = []


def record(hooks: Patches) -> None:
    """Begin to record the paths that this process creates."""
    file_stream.subscribe(hooks, _on_file_event)
    _hooks.append(hooks)


def _on_file_event(event: FileEvent) -> None:
    if len(_was_new) >= _MAX_PATHS:
        return  # the second start will take any further paths for ones that existed before the job
    if event.operation not in {Operation.MAKE_FOLDER, Operation.MOVE} and not event.flags & os.O_CREAT:
        return  # this call cannot create a file

    with suppress(OSError):  # the working directory was removed
        path = str(Path(event.target_name or event.name).absolute())
        if path not in _was_new and "__pycache__" not in path:
            _was_new[path] = not os.path.lexists(path)


def write_new_paths(private_folder: Path) -> dict[str, str]:
    """Stop recording. Write the list of new paths, except zrun's own, and return the variable that names it.

    A failed write is ignored, because the other tasks are already starting again and need this one.
    """
    while _hooks:
        _hooks.pop().remove()
    places = env.select((env.RUN_DIR, env.SPOOL_DIR, env.ATTEMPT_DIR, env.SHM_DIR)).values()
    zruns_folders = tuple(f"{os.path.realpath(place)}/" for place in (str(private_folder), *places))
    file = private_folder / f"folders-{os.getpid()}.json"

    with suppress(OSError):
        looked_at = _was_new.copy()  # another thread may be writing
        paths = [Path(path) for path, was_new in looked_at.items() if was_new and os.path.lexists(path)]
        real_paths = [str(path.resolve()) for path in paths if not reads.is_link(path)]
        file.write_text(json.dumps([path for path in real_paths if not path.startswith(zruns_folders)]))
        return {env.TASK_FOLDERS: str(file)}
    return {}
