"""What a task of srun has left before the tasks became this job (worker/command/task_folders.py)."""

import json
from contextlib import suppress
from pathlib import Path
from typing import Final

from zrun.core import env
from zrun.formats.script_saves import file_types
from zrun.formats.script_saves.file_types import Kind
from zrun.formats.script_saves.ledger import Ledger
from zrun.restart.script_saves.file_events import is_the_scripts, real_path

_FIRST_START: Final = "first-start"
"""A ledger event, with the `paths` that one task has created."""


def record(ledger: Ledger) -> None:
    """Move this task's list to the ledger, unless an earlier attempt has done so."""
    if not env.get(env.TASK_FOLDERS):
        return

    file = Path(env.get(env.TASK_FOLDERS))
    with suppress(OSError):
        paths = {Path(name) for name in json.loads(file.read_text()) if is_the_scripts(f"{name}/")}
        # Native code, such as that of torch.save, writes unseen. Its files must not count as another job's checkpoints.
        paths |= {part for path in paths for part in path.glob("*") if _is_state_file(part)}
        ledger.append(_FIRST_START, paths=sorted(map(str, paths)))
        file.unlink()


def created_paths(ledger: Ledger) -> frozenset[Path]:
    """Return the files and folders that any of the tasks has created. Raises OSError."""
    if not env.get(env.TASK):
        return frozenset()
    entries = [entry for entry in ledger.read() if entry["event"] == _FIRST_START]
    return frozenset(Path(name) for entry in entries for name in entry["paths"])


def may_have_caused(error: BaseException | None, ledger: Ledger) -> bool:
    """Whether the script has ended sooner than its first start, or has looked in vain in a folder of that start.

    The latter happens to a script that takes an existing folder as the sign to resume.
    """
    if env.get(env.TASK_FOLDERS):
        return True
    if isinstance(error, FileNotFoundError) and (missing := real_path(error.filename)):
        with suppress(OSError):
            return not created_paths(ledger).isdisjoint(missing.parents)
    return False


def _is_state_file(path: Path) -> bool:
    return file_types.kind_of_name(path) is Kind.STATE and path.is_file()
