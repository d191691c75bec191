"""Remembers the files and folders that a script has created under srun, before zrun started it a second time.

The tasks of srun become one job at their first process group, and may then run their script again from the top. The
script may now stumble over its own output, as with `os.mkdir("out")`. So each task lists what its *first start* has
created, in the file that the variable TASK_FOLDERS names (worker/command/task_folders.py).

This module keeps those lists in the ledger, the job's log of saves, where all ranks and later attempts find them.
"""

import json
from contextlib import suppress
from pathlib import Path
from typing import Final

from zrun.core import env
from zrun.core.storage import reads
from zrun.formats.script_saves import file_types
from zrun.formats.script_saves.file_types import Kind
from zrun.formats.script_saves.ledger import Ledger
from zrun.restart.script_saves.own_files import is_the_scripts
from zrun.watch.process.file_events import real_path

_FIRST_START: Final = "first-start"
"""A ledger event, with the `paths` that one task has created."""


def record(ledger: Ledger) -> None:
    """Move this task's list to the ledger, unless an earlier attempt has done so."""
    if not env.get(env.TASK_FOLDERS):
        return

    file = Path(env.get(env.TASK_FOLDERS))
    with suppress(OSError):
        paths = {Path(name) for name in json.loads(file.read_text()) if is_the_scripts(f"{name}/")}
        # The list lacks files that native code has written, as in torch.save. Add those in the listed folders, or they
        # would be taken for another job's checkpoints.
        paths |= {part for path in paths for part in reads.glob(path, "*") if _is_state_file(part)}
        ledger.append(_FIRST_START, paths=sorted(map(str, paths)))
        file.unlink()


def created_paths(ledger: Ledger) -> frozenset[Path]:
    """Return the files and folders that any of the tasks has created. Raises OSError."""
    if not env.get(env.TASK):  # this rank is not a task of srun
        return frozenset()
    entries = [entry for entry in ledger.read() if entry["event"] == _FIRST_START]
    return frozenset(Path(name) for entry in entries for name in entry["paths"])


def may_have_caused(error: BaseException | None, ledger: Ledger) -> bool:
    """Whether the output of the first start may be the reason why the script has ended, with `error` if any."""
    # zrun removes this variable at the first process group. If it is still set, the script has ended before that
    # point, in code that its first start got past.
    if env.get(env.TASK_FOLDERS):
        return True

    # A script may take an existing folder as the sign to resume, and then fail to find a checkpoint in it.
    if isinstance(error, FileNotFoundError) and (missing := real_path(error.filename)):
        with suppress(OSError):
            return not created_paths(ledger).isdisjoint(missing.parents)
    return False


def _is_state_file(path: Path) -> bool:
    return file_types.kind_of_name(path) is Kind.STATE and reads.is_file(path)
