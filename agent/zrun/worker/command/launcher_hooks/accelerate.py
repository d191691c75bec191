"""Takes over `accelerate launch` for a single process. For several, Accelerate uses torch's launcher.

Accelerate builds that process's command, and gets one for a *stand-in* instead, which runs it as a job and waits.
"""

import signal
import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any

from zrun.core.guard import Guard
from zrun.core.hooks.patches import Patches
from zrun.core.ipc.command_folder import CommandFolder, Launch
from zrun.worker.command import stand_in
from zrun.worker.command.launcher_hooks.takeover import install_hooks, warn


def hook(hooks: Patches) -> None:
    def prepare(original: Callable[..., Any], /, args: Any, *more: Any, **kwargs: Any) -> Any:
        command, variables = original(args, *more, **kwargs)
        with Guard("the take-over of this launch", warn):
            if CommandFolder.from_env() and command[0] == sys.executable:
                launch = Launch(command[1:], sys.executable, is_single=True)
                install_hooks("single-launcher-stop", _hook_stop, _accelerate_command())
                # After a failure, Accelerate would raise an error that repeats zrun's console, below the verdict.
                args.quiet = True
                return stand_in.command_for(launch, command), variables
        return command, variables

    hooks.around("prepare_simple_launcher_cmd_env", prepare)


def _accelerate_command() -> ModuleType:
    """Return the module of `accelerate launch`, which `python -m` runs as the main one."""
    return sys.modules.get("accelerate.commands.launch") or sys.modules["__main__"]


def _hook_stop(hooks: Patches) -> None:
    """After a signal, Accelerate soon kills all its descendants. Those include zrun's, which hold the snapshots."""

    def terminate(original: Callable[..., Any], process: Any, /, *args: Any, **kwargs: Any) -> Any:
        with Guard("the wait for this launch's job", warn):
            is_interrupt = sys.exc_info()[0] is KeyboardInterrupt
            stand_in.await_stop(signal.SIGINT if is_interrupt else signal.SIGTERM)
        return original(process, *args, **kwargs)

    hooks.around("_terminate_process_tree", terminate)
