"""Words the advice on resuming a job that was started with a torchrun-style command.

`zrun resume` would start only one of its nodes, and outside the scheduler that ran the command.
"""

import re
from typing import Final

_RESUME: Final = r"(?:run )?`?zrun resume((?: --allow-changed [^\s`]+)*)(?: {job})?`?"


def repeat_command(job: str, nodes: int, options: str = "") -> str:
    where = " on every node" if nodes > 1 else ""
    return f"run the same command{where}, with --resume={job}{options} before the script"


def for_torchrun_form(hint: str, job: str, nodes: int) -> str:
    """Replace the commands that `hint` suggests for a job file."""
    hint = hint.replace("zrun launch --fresh", "--fresh")
    return re.sub(_RESUME.format(job=re.escape(job)), lambda found: repeat_command(job, nodes, found[1]), hint)
