"""Has the programs that a rank starts keep zrun's files out of their uploads, as in `os.system("hf upload REPO .")`.

huggingface_hub reads no setting that could exclude a run directory, so watch/hub_uploads.py must get into the process.
Any program may start a Python interpreter in turn, so each gets the variable for that. The script itself does not
see it.
"""

import os
import sys
import traceback
from collections.abc import Mapping, MutableMapping
from contextlib import nullcontext
from functools import cache
from itertools import dropwhile
from pathlib import Path
from typing import Any

from zrun.core import env
from zrun.core.command import injection
from zrun.core.hooks.patches import Patches
from zrun.watch.rank.context import RankContext
from zrun.worker.spawned.new_workers import find_tracker


def install(patches: Patches, rank: RankContext) -> None:
    @cache
    def find_library() -> Path | None:
        if "ld-preload" in rank.settings.disable_hooks:
            return None
        tracker = find_tracker()
        with nullcontext() if tracker is None else tracker.paused():  # the library is no output of the script
            return injection.upload_library()

    def add_variable(event: str, arguments: tuple[Any, ...]) -> None:
        """The event of Popen has the arguments (executable, args, cwd, env), and Popen then uses that very `env`."""
        is_popen = event == "subprocess.Popen"
        if is_popen and _is_started_by_zrun():
            return
        variables = arguments[3] if is_popen else None
        given = env.snapshot() if variables is None else _as_text(variables)
        if injection.is_injected(given):  # as below a command, whose `sitecustomize` does the same
            return

        for name, value in injection.upload_variables(find_library(), given).items():
            if variables is None:
                os.putenv(name, value)
            elif isinstance(variables, MutableMapping):
                has_bytes = any(isinstance(key, bytes) for key in variables)
                variables.update({os.fsencode(name): os.fsencode(value)} if has_bytes else {name: value})

    patches.on_audit_events(add_variable)


def _as_text(variables: Mapping[Any, Any]) -> dict[str, str]:
    """Leave out the entries for which Popen is about to raise an error of its own."""
    return {
        os.fsdecode(name): os.fsdecode(value)
        for name, value in variables.items()
        if isinstance(name, str | bytes) and isinstance(value, str | bytes | os.PathLike)
    }


def _is_started_by_zrun() -> bool:
    """Whether zrun has called Popen, for a further rank, a launch's job, or the compiler that builds the library."""
    modules = (str(frame.f_globals.get("__name__")) for frame, _ in traceback.walk_stack(sys._getframe()))  # noqa: SLF001
    callers = (name for name in dropwhile(lambda name: name != "subprocess", modules) if name != "subprocess")
    return next(callers, "").startswith("zrun.")
