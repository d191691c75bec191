"""Reads options of sbatch, from `slurm.options` or from the command line, and refuses those that would break zrun's."""

import re
from collections.abc import Mapping, Sequence
from typing import Any, Final

from zrun.spec.field_types.command import Arguments
from zrun.spec.field_types.kinds import BAD
from zrun.spec.syntax.nodes import Node
from zrun.spec.syntax.problem import Problems, Wrong, quoted

CONTROL_CHARACTER: Final = re.compile(r"[\x00-\x1f\x7f-\x9f]")
_SHORT: Final = {
    "-A": "--account",
    "-B": "--extra-node-info",
    "-C": "--constraint",
    "-D": "--chdir",
    "-F": "--nodefile",
    "-G": "--gpus",
    "-H": "--hold",
    "-J": "--job-name",
    "-L": "--licenses",
    "-M": "--clusters",
    "-N": "--nodes",
    "-O": "--overcommit",
    "-Q": "--quiet",
    "-S": "--core-spec",
    "-W": "--wait",
    "-a": "--array",
    "-b": "--begin",
    "-c": "--cpus-per-task",
    "-d": "--dependency",
    "-e": "--error",
    "-i": "--input",
    "-k": "--no-kill",
    "-m": "--distribution",
    "-n": "--ntasks",
    "-o": "--output",
    "-p": "--partition",
    "-q": "--qos",
    "-s": "--oversubscribe",
    "-t": "--time",
    "-v": "--verbose",
    "-w": "--nodelist",
    "-x": "--exclude",
}
"""All short options of sbatch. They are expanded because sbatch would read `-G=8` as the value `=8`."""
_ONE_TASK: Final = "one agent runs on each node: set the number of ranks with `nproc_per_node` in the job file"
_RESERVED: Final = {
    "--ntasks": _ONE_TASK,
    "--ntasks-per-node": _ONE_TASK,
    "--tasks-per-node": _ONE_TASK,
    "--ntasks-per-gpu": _ONE_TASK,
    "--nodes": "set `nodes` in the job file, or pass `--set nodes=N`",
    "--signal": "set `preempt.grace` in the job file instead",
    "--wrap": "zrun writes the batch script: put the command in `run`",
}
"""The options that contradict the batch script, each with its advice."""
_NEEDS_JOB_ID: Final = "remove it: `zrun launch` needs sbatch to submit the job, print its id and return"
_RESERVED_IN_JOB_FILE: Final = {
    "--no-requeue": "remove it: a requeue is how the job continues after its time limit or a lost node",
    **dict.fromkeys(("--wait", "--quiet", "--test-only", "--help", "--usage", "--version"), _NEEDS_JOB_ID),
}
"""The options that only a job file may not have. `zrun render` accepts them, since the user submits its script."""


def parse_options(words: Sequence[str]) -> dict[str, str | None]:
    """Return the values by long name. Raises Wrong for a word that is no option, and for a reserved option."""
    options: dict[str, str | None] = {}
    name = ""
    for word in words:
        if CONTROL_CHARACTER.search(word):
            raise Wrong(f"sbatch option {word!r} contains a control character", "remove line breaks and tabs from it")
        if name and options[name] is None and not word.startswith("-"):
            options[name] = word  # the value of the previous option, as in `--time 10`
        else:
            name, value = _split_option(word)
            options[name] = value

    _refuse(options, _RESERVED)
    return options


def _split_option(word: str) -> tuple[str, str | None]:
    """Return the long name and the value, if any, of a word such as `-G8`, `--gpus=8` or `--exclusive`."""
    if word[:2] in _SHORT:
        return _SHORT[word[:2]], word[2:].removeprefix("=").lstrip() or None
    if match := re.fullmatch(r"(--\w[\w.-]*)(?:[= ](.*))?", word):
        return match[1], match[2]
    raise Wrong(f"{quoted(word)} is not an sbatch option", "write --NAME=VALUE, in quotes if it has a comma or a space")


def _refuse(options: Mapping[str, str | None], reserved: Mapping[str, str]) -> None:
    for name in options:
        for full_name, advice in reserved.items():
            if full_name.startswith(name):  # sbatch accepts abbreviations
                raise Wrong(f"{name} conflicts with zrun's own options of sbatch", advice)


class SbatchOptions(Arguments):
    """The type of `slurm.options`."""

    expects = "options of sbatch, for example: --constraint=h100 --mail-type=END,FAIL"

    def read(self, node: Node, path: str, problems: Problems) -> Any:
        words = super().read(node, path, problems)
        if words is BAD:
            return BAD
        try:
            _refuse(parse_options(words), _RESERVED_IN_JOB_FILE)
        except Wrong as wrong:
            return self.reject(node, f"{path}: {wrong.message}", problems, wrong.suggestion)
        return words
