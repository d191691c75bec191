"""Records the installed modules that a job has imported by its first step, so that standbys can preload them.

The user's own modules are excluded, because each attempt must run them again.
"""

import json
import os
import secrets
import site
import sys
import sysconfig
from pathlib import Path
from typing import Any, Final

from zrun.core import env
from zrun.core.host.private_files import write_text
from zrun.worker.rank.context import RankContext

_NEVER_PRELOADED: Final = frozenset({"zrun", "__main__", "sitecustomize", "usercustomize", "antigravity", "this"})


class ImportRecorder:
    """A sweeper that writes the module list once, after the first step of local rank 0."""

    def __init__(self, rank: RankContext, path: Path) -> None:
        self._rank = rank
        self._path = path
        self._recorded = env.get("LOCAL_RANK") != "0"

    def sweep(self, _moved_on: bool) -> None:
        heartbeat = self._rank.heartbeat
        if self._recorded or heartbeat is None or heartbeat.completed() == 0:
            return
        self._recorded = True
        try:
            write_for_standbys(self._path, list_installed_modules())
        except (OSError, RuntimeError):
            pass  # a full disk or a concurrent import: standbys then preload only torch


def write_for_standbys(path: Path, learned: Any) -> None:
    """Write JSON atomically, without an fsync that would stall the watcher thread. Raises OSError."""
    unfinished = path.with_name(f".{path.name}.{secrets.token_hex(4)}")
    write_text(unfinished, json.dumps(learned))
    unfinished.replace(path)


def list_installed_modules() -> list[str]:
    """Return the imported modules of the standard library and installed packages, in import order."""
    paths = sysconfig.get_paths()
    folders = [paths[name] for name in ("stdlib", "platstdlib", "purelib", "platlib")]
    folders += [*site.getsitepackages(), site.getusersitepackages()]  # also the base environment's and `pip --user`
    places = tuple(str(Path(folder).resolve()) + os.sep for folder in folders)
    found = []
    for name, module in list(sys.modules.items()):
        file = getattr(module, "__file__", None)
        if name.partition(".")[0] in _NEVER_PRELOADED or not isinstance(file, str):
            continue
        spec = getattr(module, "__spec__", None)
        if spec is not None and spec.name == name and os.path.realpath(file).startswith(places):
            found.append(name)
    return found
