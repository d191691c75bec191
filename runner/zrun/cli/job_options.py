"""The options that change a job file's job, for the commands that load one: -e, --env-file and --set."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import click

from zrun.cli.options import env_file_option
from zrun.cli.output import console
from zrun.core import env
from zrun.core.strings.redact import looks_secret
from zrun.core.strings.scrubber import find_secrets
from zrun.launch.job_file_record import JobFileRecord
from zrun.migrations.job_yaml import read_job_text
from zrun.render.target import RenderRequest
from zrun.spec.job import JobSpec
from zrun.spec.load import load_job
from zrun.spec.syntax.env_file import read_env_files


def job_options(function: Callable[..., Any]) -> Callable[..., Any]:
    """Add the parameters `variables`, `env_files` and `overrides`."""
    help_text = "Set an environment variable; K alone copies it from this shell."
    variables = click.option("-e", "--env", "variables", multiple=True, metavar="K[=V]", help=help_text)
    files = env_file_option("Set the variables in this .env file. Values of the job's secrets are not stored.")
    overrides = click.option("--set", "overrides", multiple=True, metavar="a.b=c", help="Override a job file field.")
    return variables(files(overrides(function)))


@dataclass(frozen=True, slots=True)
class JobInput:
    """A job file and the options that change it. Each file is read only once, because it may be a pipe."""

    file: Path
    text: str
    env_files: Sequence[Path] = ()
    from_files: Mapping[str, str] = field(default_factory=dict)
    """The variables that the `env_files` set."""
    variables: Sequence[str] = ()
    """The values of -e, such as `LR=0.1` or `HF_HOME`."""
    overrides: Sequence[str] = ()
    """The values of --set, such as `nodes=2`."""
    arguments: Sequence[str] = ()
    """The words after `--`, which are appended to the script's arguments."""

    @classmethod
    def read(cls, file: Path, env_files: Sequence[Path], text: str | None = None, **options: Any) -> "JobInput":
        from_files = read_env_files(env_files, env.snapshot())
        return cls(file, read_job_text(file) if text is None else text, env_files, from_files, **options)

    def load(self, **options: Any) -> JobSpec:
        """Return the job, with all changes applied. Further `options` go to `load_job`."""
        return load_job(
            self.file,
            text=self.text,
            env_file=self.from_files,
            env=self.variables,
            overrides=self.overrides,
            args=self.arguments,
            **options,
        )

    def additions(self, spec: JobSpec) -> JobFileRecord:
        """Return what the command line and this shell have added to the job file."""
        names = [variable.partition("=")[0] for variable in self.variables]
        return JobFileRecord.of(spec, self.text, self.arguments, self.overrides, [*names, *self.from_files])

    def for_batch_script(self, spec: JobSpec, zrun: str, flags: Sequence[str] = ()) -> RenderRequest:
        """Return the request for a batch script that repeats this launch.

        The script contains the job file and all options, but no credentials. For those, it reads the .env files again.
        `zrun` is the executable that the script calls, and `flags` are further options for its `zrun launch`.
        """
        credentials = {
            name
            for name, value in self.from_files.items()
            if name in spec.secret_names or looks_secret(name) or find_secrets((value,))
        }
        plain_variables = {name: value for name, value in self.from_files.items() if name not in credentials}
        launch_options = forward_options(self.variables, self.env_files if credentials else (), self.overrides)
        file = self.file.absolute()
        return RenderRequest(
            spec,
            file,
            zrun,
            forwarded_options=(*launch_options, *flags),
            arguments=tuple(self.arguments),
            text=self.text,
            variables=plain_variables,
        )


def load_with_env_files(file: Path, env_files: Sequence[Path], **options: Any) -> JobSpec:
    """Like `load_job`, followed by `export_secrets`."""
    from_files = read_env_files(env_files, env.snapshot())
    spec = load_job(file, text=read_job_text(file), env_file=from_files, **options)
    export_secrets(spec, from_files)
    return spec


def export_secrets(spec: JobSpec, from_files: Mapping[str, str]) -> None:
    """Put the secrets from .env files into this process's environment, where a launch looks for them."""
    for name in from_files.keys() & set(spec.secret_names):
        env.put(name, from_files[name])
    # A variable such as API_KEY that the job has not declared as a secret is an ordinary part of its `env`.
    if stored := [name for name in from_files if name in spec.env and looks_secret(name)]:
        console.say(f"zrun: warning: {', '.join(stored)} may be stored with the run; list secrets under `secrets`")


def forward_options(variables: Sequence[str], env_files: Sequence[Path], overrides: Sequence[str]) -> tuple[str, ...]:
    """Rebuild the options for another `zrun launch`, such as the one in a batch script."""
    flags = {"--set": overrides, "-e": variables, "--env-file": [str(path.absolute()) for path in env_files]}
    return tuple(word for option, values in flags.items() for value in values for word in (option, value))
