"""Leaves the exit code of a task of srun in a file, for the batch script.

After any OOM kill in a step, Slurm replaces its tasks' exit codes, even if zrun has recovered from that kill. A run's
verdict is no substitute: the command may have several launches, or fail before or after them.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Final

from zrun.cli.output import console
from zrun.core import env

_KILLED: Final = 137


def record_exit(command: Callable[[], int]) -> int:
    """Run `command`, and return its exit code."""
    folder = env.get(env.EXIT_DIR)
    step = env.get("SLURM_STEP_ID")
    if not folder or not step:
        return command()

    env.drop(env.EXIT_DIR)  # a zrun below this one does not speak for the task
    file = Path(folder, f"{step}.{env.get('SLURM_PROCID')}").absolute()
    _write(file, _KILLED)  # so that the other tasks' success cannot hide this one's death
    code = command()
    _write(file, code)
    return code


def _write(file: Path, code: int) -> None:
    try:
        file.write_text(f"{int(code)}\n")
    except OSError as error:
        console.say(f"zrun: warning: the batch script will not learn the exit code: {file}: {error.strerror}")
