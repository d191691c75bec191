"""Warns at the first optimizer step of a program that runs below a command, but in no job.

In `zrun bash train.sh`, a line `python loop.py` with a plain loop reaches no launcher, and is no stage (stages.py).
"""

import os
import sys
from functools import partial
from types import ModuleType
from typing import Final

from zrun.core.command.processes import has_loaded_torch
from zrun.core.guard import Guard
from zrun.core.hooks import dynamo, patches
from zrun.core.hooks.patches import Patches
from zrun.core.hooks.table import AFTER_STEP, FEATURES
from zrun.core.host import procfs
from zrun.core.ipc.command_folder import CommandFolder
from zrun.core.ipc.events import has_spawned_group
from zrun.watch.process.import_hooks import when_imported

_FEATURE: Final = "shell-lines"
_guard: Final = Guard("the check for unwatched training", partial(patches.warn_once, _FEATURE))


def watch() -> None:
    """Listen for the first step, once the program has imported torch's optimizers."""
    when_imported(FEATURES[_FEATURE].modules[0], _guard.wrap(_install))
    # This runs in the middle of torch's import, which is too early to hide the hook from the compiler.
    when_imported("torch._dynamo", _guard.wrap(lambda _: dynamo.connect()))


def _install(module: ModuleType) -> None:
    # A rank is watched, and the host reports the ranks of a launcher that it has missed (core/command/processes.py).
    if "zrun.worker.bootstrap" in sys.modules or b"LOCAL_RANK" in procfs.environ(os.getpid()):
        return
    if patches.is_on(_FEATURE) and (hooks := patches.acquire(_FEATURE, module)):
        hooks.on_step(AFTER_STEP, _guard.wrap(partial(_on_first_step, hooks)))


def _on_first_step(hooks: Patches, _optimizer: object) -> None:
    hooks.remove()
    folder = CommandFolder.from_env()
    # A host that has loaded torch is a training script, which reports on its own children.
    if folder is None or has_loaded_torch(folder.context().host_pid):
        return
    if has_spawned_group() and sys.modules["torch.distributed"].is_initialized():
        return  # it has become a rank by joining a process group

    # One warning covers a script's workers and all members of a sweep. It omits the arguments, which may hold secrets.
    script = sys.argv[0]
    if script not in folder.note("unwatched", script):
        advice = folder.context().refusal or "move `zrun` to the line that starts it, as in `zrun python train.py`"
        patches.warn_once(_FEATURE, f"{script} is training, but zrun does not watch, save or restart it; {advice}")
