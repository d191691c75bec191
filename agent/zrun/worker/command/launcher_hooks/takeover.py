"""What the hooks of several launchers need: to be installed, to describe a launch, and to run it as a job."""

import os
import sys
from collections.abc import Callable
from types import ModuleType
from typing import Final

from zrun.core.hooks import patches
from zrun.core.hooks.patches import Patches
from zrun.core.ipc.command_folder import Launch
from zrun.worker.command import stand_in

THREADS_VARIABLE: Final = "OMP_NUM_THREADS"
TORCHRUNS_DEFAULTS: Final = (THREADS_VARIABLE, "TORCH_NCCL_ASYNC_ERROR_HANDLING")
"""The variables that torchrun sets unless the user has. Other launchers leave them unset."""

declined_launches: Final[list[Launch]] = []
"""Once this has an entry, the hooks leave this process's launcher alone."""


def install_hooks(name: str, install: Callable[[Patches], None], module: ModuleType) -> None:
    """Let `install` patch `module`, unless the user has disabled the feature `name`."""
    if patches.is_on(name) and (acquired := patches.acquire(name, module)):
        install(acquired)


def with_program(options: list[str], command: list[str]) -> Launch:
    """Complete torchrun's options with the command that the launcher would have run for each rank.

    `python -u train.py` adds `train.py`, `python -u -m train` adds `--module train`, and `./train.sh` adds
    `--no-python ./train.sh`.
    """
    match command:
        case [python, "-u", "-m", *module]:
            return Launch([*options, "--module", *module], python)
        case [python, "-u", script, *arguments] if not script.startswith("-"):
            return Launch([*options, script, *arguments], python)
        case _:
            return Launch([*options, "--no-python", *command], sys.executable)


def run_and_exit(launch: Launch, variables: dict[str, str] | None = None) -> None:
    """Run the launch as a job, and exit with its status. Returns only if zrun declines it."""
    try:
        status = stand_in.take_over(launch, variables)
    except SystemExit as end:
        status = int(end.code or 0)
    if status is not None:
        stand_in.flush_streams()
        os._exit(status)

    # zrun has declined, so the hooks leave the launcher alone from now on, unless the launch gets a second chance. For
    # example, a torchrun command line that zrun cannot read is offered again once torchrun has parsed it.
    if not launch.is_offered_again:
        declined_launches.append(launch)


def warn(text: str) -> None:
    print(f"zrun: warning: {text}", file=sys.stderr, flush=True)
