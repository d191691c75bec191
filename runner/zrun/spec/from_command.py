"""Turns a command line into the text of a job file, for `zrun init`.

For example, `torchrun --nproc-per-node 8 train.py` becomes `run: train.py` and `nproc_per_node: 8`. `translate`
collects such fields in the `settings` of a Translation.
"""

import os.path
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

from zrun.core import env
from zrun.core.errors import UsageError
from zrun.spec.fields import JOB
from zrun.spec.launchers.translate import translate, translates_to_installed_program
from zrun.spec.launchers.translation import Translation
from zrun.spec.load import load_command
from zrun.spec.syntax.problem import Wrong
from zrun.spec.syntax.shell_words import split
from zrun.spec.syntax.variables import REFERENCE, Variables
from zrun.spec.write import starter_yaml


def job_file_for(command: str, name: str, folder: Path, notify: Callable[[str], None]) -> str:
    """Return a job file for `folder`, with the launcher's options as fields. Raises UsageError or SpecError."""
    # A reference such as $DATA is meant to be expanded at each launch, so such a command is written as it is.
    # With single quotes in the command, the $ may be literal text instead.
    if REFERENCE.search(command) and "'" not in command:
        return starter_yaml(name, command)

    try:
        words = split(command, Variables(env.snapshot()))
        # A command that begins with options, as in `--nproc-per-node 8 train.py`, is read as torchrun's.
        options_first = words[0].startswith("-") and words[0] != "-m"
        translation = Translation(["torchrun", *words] if options_first else words, Path.cwd(), env.snapshot())
        translation.for_other_nodes = True  # the file must not depend on this machine's GPUs
        # An installed program without a launcher in front may start ranks itself, so it runs once per node.
        # The check changes the Translation that it examines, so it gets a copy.
        translation.once_per_node = translates_to_installed_program(
            replace(translation, run=list(translation.run), settings={}, notices=[])
        )
        translate(translation)
    except Wrong as wrong:
        raise UsageError(wrong.message, wrong.suggestion) from None

    # Loading checks the job and normalizes its values. Only the fields that the command has set are written.
    all_fields = JOB.show(load_command(replace(translation, workdir=Path.cwd()), name))
    fields: dict[str, Any] = {}
    # Copy each dotted path, such as `restart.max_restarts`, from one nested dictionary to the other.
    for path in translation.settings:
        *parents, last = path.split(".")
        source = all_fields
        target = fields
        for parent in parents:
            source = source[parent]
            target = target.setdefault(parent, {})
        target[last] = source[last]

    # A job file's `workdir` is relative to the file's folder, which is also its default.
    if "workdir" in fields:
        fields["workdir"] = os.path.relpath(translation.workdir, folder)
    elif Path(translation.run[0]).is_file() and not (folder / translation.run[0]).is_file():
        # The script can be found only from the current directory, so the job must run here.
        fields["workdir"] = os.path.relpath(Path.cwd(), folder)

    for notice in translation.notices:
        notify(notice)
    return starter_yaml(name, all_fields["run"], fields)
