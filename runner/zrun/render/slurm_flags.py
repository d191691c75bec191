"""Reads the user's options for sbatch, and converts their values."""

import math
import re
from collections.abc import Iterator, Sequence
from typing import Final

from zrun.core import env
from zrun.core.errors import UsageError
from zrun.spec.field_types.sbatch import parse_options
from zrun.spec.field_types.units import duration_s
from zrun.spec.job import JobSpec
from zrun.spec.syntax.problem import Wrong

Flags = dict[str, str | None]
"""The user's options by name, such as {"--partition": "gpu", "--exclusive": None}."""

VARIABLES: Final = {
    "SBATCH_TIMELIMIT": "--time",
    "SBATCH_GRES": "--gres",
    "SBATCH_GPUS": "--gpus",
    "SBATCH_GPUS_PER_NODE": "--gpus-per-node",
    "SBATCH_MEM_PER_GPU": "--mem-per-gpu",
    "SBATCH_MEM_PER_CPU": "--mem-per-cpu",
    "SBATCH_MEM_PER_NODE": "--mem",
}
"""The environment variables that sbatch takes as options, and that affect the script. `zrun launch` reads them too."""
CONTAINER_OPTIONS: Final = ("--container", "--no-container")
_AGENT_OPTIONS: Final = (*CONTAINER_OPTIONS, "--agent-wrapper", "--agent-zrun")
"""The beginnings of the options that concern the agents, and not sbatch."""


def parse_flags(words: Sequence[str]) -> Flags:
    try:
        return parse_options(words)
    except Wrong as wrong:
        raise UsageError(wrong.message, wrong.suggestion) from None


def as_words(options: Flags) -> list[str]:
    return [name if value is None else f"{name}={value}" for name, value in options.items()]


def job_options(spec: JobSpec) -> Flags:
    """Return the options from the job file's `slurm` section. Raises UsageError if it has one of them twice."""
    section = spec.slurm
    fields = {"partition": section.partition, "account": section.account, "qos": section.qos}
    if section.time_s is not None:
        fields["time"] = _format_time(section.time_s)

    options = parse_flags(section.options)
    for field, value in fields.items():
        if not value:
            continue
        if f"--{field}" in options:
            raise UsageError(f"--{field} is set twice: by slurm.{field} and in slurm.options", "leave one of them out")
        options[f"--{field}"] = value
    return options


def sbatch_arguments(spec: JobSpec) -> list[str]:
    """Return the job file's options for sbatch's command line.

    As `#SBATCH` lines alone, they would lose against SBATCH_* variables.
    """
    return as_words({name: value for name, value in job_options(spec).items() if not name.startswith(_AGENT_OPTIONS)})


def conflicts_with_environment(spec: JobSpec, flags: Flags) -> Iterator[str]:
    """Warn of each variable, such as SBATCH_PARTITION, that would override an `#SBATCH` line from the job file.

    `flags` are the options in effect, which may differ from the job file's.
    """
    variable_by_option = {option: name for name, option in VARIABLES.items()}
    for option, value in job_options(spec).items():
        if not value or flags.get(option) != value:  # it takes no value, or is not in effect anyway
            continue
        name = variable_by_option.get(option, f"SBATCH_{option[2:].upper().replace('-', '_')}")
        other = env.get(name)
        if other not in ("", value):
            yield f"{name} is {other}, but the job has {value}: `zrun launch` takes the job's, `sbatch SCRIPT` does not"


def array_tasks(array: str) -> list[str]:
    """Return the tasks that a value of `--array` names, such as `0-6:2,9%2`. Raises UsageError."""
    tasks: set[int] = set()
    # Each part is FIRST[-LAST[:STEP]]. The `%2` only limits how many tasks run at once.
    for part in array.partition("%")[0].strip("[]").split(","):
        span = re.fullmatch(r"(\d{1,7})(?:-(\d{1,7})(?::([1-9]\d*))?)?", part)
        numbers = range(int(span[1]), int(span[2] or span[1]) + 1, int(span[3] or 1)) if span else range(0)
        if not numbers:
            raise UsageError(f"--array={array} is not a list of tasks", "for example --array=0-7 or --array=1,3,5%2")
        tasks.update(numbers)
    return [str(task) for task in sorted(tasks)]


def _format_time(limit_s: float) -> str:
    if not limit_s:
        return "UNLIMITED"
    minutes, seconds = divmod(math.ceil(limit_s), 60)
    hours, minutes = divmod(minutes, 60)
    days, hours = divmod(hours, 24)
    return f"{days}-{hours:02}:{minutes:02}:{seconds:02}"


def time_s(text: str) -> float:
    """Parse minutes, minutes:seconds or a job.yaml duration into seconds. Raises as `duration_s` does."""
    if match := re.fullmatch(r"(\d{1,6})(?::(\d\d))?", text):
        return int(match[1]) * 60.0 + int(match[2] or 0)
    return duration_s(text)
