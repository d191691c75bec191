"""The options that change a job file's job, for the commands that load one: -e, --env-file and --set."""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import click

from zrun.cli.options import env_file_option
from zrun.cli.output import console
from zrun.core import env
from zrun.core.strings.redact import looks_secret
from zrun.launch.job_file_record import JobFileRecord
from zrun.spec.job import JobSpec
from zrun.spec.load import load_job, read_source
from zrun.spec.syntax.env_file import read_env_files


def job_options(function: Callable[..., Any]) -> Callable[..., Any]:
    """Add the parameters `variables`, `env_files` and `overrides`."""
    about = "Set an environment variable; K alone copies it from this shell."
    variables = click.option("-e", "--env", "variables", multiple=True, metavar="K[=V]", help=about)
    files = env_file_option("Set the variables in this .env file. Values of the job's secrets are not stored.")
    overrides = click.option("--set", "overrides", multiple=True, metavar="a.b=c", help="Override a job file field.")
    return variables(files(overrides(function)))


def load_with_env_files(file: Path, env_files: Sequence[Path], **options: Any) -> JobSpec:
    """Like `load_job`. The secrets in the files go to this process's environment, where a launch looks for them."""
    from_files = read_env_files(env_files, env.snapshot())
    spec = load_job(file, env_file=from_files, **options)
    for name in from_files.keys() & set(spec.secret_names):
        env.put(name, from_files[name])
    if stored := [name for name in from_files if name in spec.env and looks_secret(name)]:
        console.say(f"zrun: warning: {', '.join(stored)} will be stored with the run; list secrets under `secrets`")
    return spec


def describe_additions(
    file: Path,
    spec: JobSpec,
    arguments: Sequence[str],
    overrides: Sequence[str],
    variables: Sequence[str],
    env_files: Sequence[Path],
) -> JobFileRecord:
    """Return what the command line and this shell have added to the job file."""
    names = [variable.partition("=")[0] for variable in variables]
    names += read_env_files([path for path in env_files if path.is_file()], env.snapshot())  # a pipe is empty by now
    return JobFileRecord.of(spec, read_source(file).text, arguments, overrides, names)


def forward_options(variables: Sequence[str], env_files: Sequence[Path], overrides: Sequence[str]) -> tuple[str, ...]:
    """Rebuild the options for another `zrun launch`, such as the one in a batch script."""
    flags = {"--set": overrides, "-e": variables, "--env-file": [str(path.absolute()) for path in env_files]}
    return tuple(word for option, values in flags.items() for value in values for word in (option, value))
