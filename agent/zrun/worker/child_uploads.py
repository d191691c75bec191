"""Has the programs that a rank starts keep zrun's files out of their uploads, as in `os.system("hf upload REPO .")`.

huggingface_hub reads no setting that could exclude a run directory, so watch/hub_uploads.py must get into the process,
through LD_PRELOAD or PYTHONPATH. Either can disturb a program: a loader that cannot read the library prints an error,
and a shell no longer takes the default in `${PYTHONPATH:-src}`. So only a command that imports huggingface_hub gets
the variable (hub_commands.py). The script itself does not see it.
"""

import os
import sys
import threading
import time
import traceback
from collections.abc import Callable, Mapping
from contextlib import nullcontext
from functools import cached_property
from itertools import dropwhile
from pathlib import Path
from typing import Any, Final

from zrun.core import env
from zrun.core.command import injection
from zrun.core.hooks.patches import Patches
from zrun.watch.rank.context import RankContext
from zrun.worker.hub_commands import imports_hub
from zrun.worker.spawned.new_workers import find_tracker

_WORD: Final = (str, bytes, os.PathLike)
_SHELL_START_S: Final = 1.0
"""How long another thread's `os.system` may take to start its shell, which then has copied the environment."""


def install(patches: Patches, rank: RankContext) -> None:
    children = _UploadingChildren(rank)
    patches.around("Popen._execute_child", children.execute, optional=True)
    # A wrapper of `os.system` could not be pickled, as `pool.map(os.system, lines)` needs.
    patches.on_audit_events(children.before_system)


class _UploadingChildren:
    def __init__(self, rank: RankContext) -> None:
        self._rank = rank
        self._exported: dict[str, str] = {}
        """What the last `os.system` has got. No event follows that call, so it is taken back before the next child."""
        self._exporter = 0
        self._exported_at = 0.0

    def execute(self, original: Callable[..., Any], /, *arguments: Any) -> Any:
        """Pass a copy of `env`, since the script may use its mapping again."""
        _, command, _, _, _, _, folder, variables, _, _, is_shell, *_ = arguments
        self._take_back()
        words = [command] if isinstance(command, _WORD) else command
        is_valid = isinstance(words, list | tuple) and all(isinstance(word, _WORD) for word in words)
        if not is_valid or not isinstance(folder or "", _WORD) or _is_started_by_zrun():
            return original(*arguments)

        given = env.snapshot() if variables is None else _as_text(variables)
        if given is not None and (added := self._find_variables(["-c", *words] if is_shell else words, folder, given)):
            arguments = (*arguments[:7], given | added, *arguments[8:])
        return original(*arguments)

    def before_system(self, _event: str, arguments: tuple[Any, ...]) -> None:
        self._take_back()
        for name, value in self._find_variables(["-c", arguments[0]], None, env.snapshot()).items():
            self._exporter = threading.get_ident()
            self._exported_at = time.monotonic()
            self._exported[name] = value
            os.putenv(name, value)

    def _take_back(self) -> None:
        if self._exporter != threading.get_ident() and time.monotonic() < self._exported_at + _SHELL_START_S:
            return
        exported, self._exported = self._exported, {}
        for name in exported:
            if own := env.select([name]):
                os.putenv(name, own[name])
            else:
                os.unsetenv(name)

    def _find_variables(self, words: Any, folder: Any, given: Mapping[str, str]) -> dict[str, str]:
        if injection.is_injected(given):  # as below a command, whose `sitecustomize` does the same
            return {}
        tracker = find_tracker()
        with nullcontext() if tracker is None else tracker.paused():  # these are not the script's reads and writes
            if not imports_hub(list(map(os.fsdecode, words)), Path(os.fsdecode(folder or "")), given):
                return {}
            return injection.upload_variables(self._library, given)

    @cached_property
    def _library(self) -> Path | None:
        return None if "ld-preload" in self._rank.settings.disable_hooks else injection.upload_library()


def _as_text(variables: Any) -> dict[str, str] | None:
    """Return None if Popen is about to raise an error of its own."""
    try:
        return {os.fsdecode(name): os.fsdecode(value) for name, value in variables.items()}
    except (AttributeError, TypeError):
        return None


def _is_started_by_zrun() -> bool:
    """Whether zrun has called Popen, for a further rank, a launch's job, or the compiler that builds the library."""
    modules = (str(frame.f_globals.get("__name__")) for frame, _ in traceback.walk_stack(sys._getframe()))  # noqa: SLF001
    callers = (name for name in dropwhile(lambda name: name != "subprocess", modules) if name != "subprocess")
    return next(callers, "").startswith("zrun.")
