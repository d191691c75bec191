"""Decides how to run what follows `zrun` on the command line.

In `zrun train.py`, zrun replaces torchrun. In `zrun torchrun ... train.py`, it must run the command once and take over
its launch. With `zrun python train.py`, it cannot know beforehand whether the command will train or launch. These are
the three forms.
"""

import os
from collections.abc import Mapping
from enum import Enum, auto
from pathlib import Path
from typing import Final

from zrun.spec.field_types.command import validate_command
from zrun.spec.launchers import torchrun, wrappers
from zrun.spec.launchers.translate import LAUNCHERS, translate
from zrun.spec.launchers.translation import Translation
from zrun.spec.syntax.problem import Wrong

_TORCHRUN_OPTIONS: Final = frozenset(torchrun.PARSER.names) - {"max-restarts"}
"""With one of these options, such as `--nproc-per-node`, zrun stands in the place of torchrun.

`--max-restarts` shows nothing, because it makes sense in front of a whole command too.
"""


class Form(Enum):
    RANKS = auto()
    """As under torchrun: each rank runs the script."""
    COMMAND = auto()
    """It may train itself or reach a launcher, so it runs once, as the only rank of a job."""
    LAUNCHER = auto()
    """It is sure not to train itself, so it runs once, as an ordinary child. Only its launches are jobs."""


def choose_form(
    options: Mapping[str, str], program: list[str], variables: Mapping[str, str], *, says_run: bool
) -> Form:
    """Return the form for `zrun [run] OPTIONS PROGRAM`. `says_run` tells whether the user has typed `run`.

    After that word, zrun replaces a launcher or `python`, as it does in a job file:

        program                                without `run`   with `run`
        train.py                               RANKS           RANKS
        python train.py                        COMMAND         RANKS
        torchrun train.py                      LAUNCHER        RANKS
        a shell script that names a launcher   LAUNCHER        LAUNCHER
        any other shell script                 COMMAND         COMMAND
    """
    # torchrun reads these two variables like its options --module and --no-python.
    has_torchrun_variables = variables.get("PET_MODULE", "0") != "0" or variables.get("PET_NO_PYTHON", "0") != "0"
    if not program:
        return Form.RANKS  # there is no command that could run once
    if options.keys() & _TORCHRUN_OPTIONS or has_torchrun_variables:
        return Form.RANKS
    if program[0].endswith((".py", ".yaml", ".yml")):  # a script, or a job file
        return Form.RANKS

    # Read the words as a job's `run`, only to learn what kind of program they start.
    translation = Translation(list(program), Path.cwd(), variables, once_per_node=True)
    try:
        translate(translation)
        validate_command(translation.run)
    except Wrong:
        # A job could not run this, as with `python -c ...` or `time ...`. If a shell could, it runs as a child.
        # A shell looks up a bare name in PATH, but a path must be executable.
        is_program = "/" not in program[0] or os.access(program[0], os.X_OK)
        return Form.LAUNCHER if is_program and not says_run else Form.RANKS

    # The translation sets `launcher: exec` for a program that is executed, as opposed to a Python script.
    is_executed = "launcher" in translation.settings
    if translation.names_launcher:
        # zrun can replace a launcher on the command line, but not one that a shell script calls.
        is_inside_script = is_executed and Path(translation.run[0]).name not in LAUNCHERS
        return Form.RANKS if says_run and not is_inside_script else Form.LAUNCHER

    # A shell script, or a command that a package has installed in `bin`, may still reach a launcher.
    is_tool = is_executed or Path(translation.run[0]).parent.name == "bin"
    # The translation removes a leading `python`. If it has changed nothing, the user has named the script itself.
    is_given_as_script = translation.run == program or says_run
    return Form.RANKS if is_given_as_script and not is_tool else Form.COMMAND


def explain_refusal(program: list[str], variables: Mapping[str, str]) -> str:
    """Return why a wrapper such as `uv run` keeps zrun from running the command as a job, and what works, or ""."""
    try:
        translate(Translation(list(program), Path.cwd(), variables, once_per_node=True))
    except wrappers.Refused as refusal:
        return f"{refusal.message}; {refusal.suggestion}"
    except Wrong:
        pass
    return ""
