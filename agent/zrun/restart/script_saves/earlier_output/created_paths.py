"""Records the paths that the script creates, because zrun may later rename only the job's own output.

They go into the ledger, from which own_folders.py reads them in a later attempt.
"""

import os
from pathlib import Path
from typing import Final

from zrun.core.storage import reads
from zrun.formats.script_saves.ledger import Ledger
from zrun.restart.script_saves.earlier_output.own_folders import CREATED
from zrun.restart.script_saves.own_files import is_the_scripts

_MAX_CREATED: Final = 1000
"""Limits the paths that one process records. Beyond it, as many again may come from outside the recorded folders."""


class CreatedPaths:
    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger
        self._created: set[Path] = set()

    def record(self, path: Path) -> None:
        """Record a path that the script is about to create, unless it exists already."""
        # Paths inside a recorded folder reach their limit first, which leaves room for further top-level folders.
        limit = _MAX_CREATED if path.parent in self._created else 2 * _MAX_CREATED
        is_new = len(self._created) < limit and path not in self._created and not os.path.lexists(path)
        if is_new and reads.is_folder(path.parent) and is_the_scripts(f"{path}/"):
            self._created.add(path)
            self._ledger.append(CREATED, path=str(path))
