"""`zrun check`, `zrun init` and `zrun schema`: validate, create and describe job files."""

import shlex
from pathlib import Path

import click

from zrun.cli.launcher import inherited
from zrun.cli.options import FILE, env_file_option, json_option
from zrun.cli.output import console
from zrun.client.runs_folder import default_runs_folder
from zrun.core import env
from zrun.core.errors import SpecError, UsageError, ZrunError
from zrun.core.host import atomic_files
from zrun.core.ids import dns_label, to_job_name
from zrun.core.strings.credentials import mask_words
from zrun.core.strings.secret_references import reveal_variables
from zrun.launch.start.checkpoint_dir import check_checkpoints
from zrun.spec.secret_values import hide_credentials


@click.command()
@click.argument("file", type=FILE, default=Path("job.yaml"))
@click.option("--set", "overrides", multiple=True, metavar="a.b=c", help="Override a job file field.")
@env_file_option("Check the job with the variables in this .env file.")
@json_option
def check(file: Path, overrides: tuple[str, ...], env_files: tuple[Path, ...], as_json: bool) -> int:
    """Validate FILE (default: job.yaml) as launch would, and summarize the job."""
    from zrun.cli.job_options import JobInput
    from zrun.decisions.hang.timeout_conflicts import check_job_timeouts
    from zrun.launch.job_file import JobFile
    from zrun.launch.start.unused_fields import Way, find_unused
    from zrun.migrations.job_yaml import read_job_text
    from zrun.spec.job import spec_to_dict
    from zrun.spec.load import load_job
    from zrun.spec.syntax.env_file import read_env_files
    from zrun.spec.syntax.problem import shorten

    try:
        from_files = read_env_files(env_files, env.snapshot())
        text = read_job_text(file)
        spec = load_job(file, text=text, overrides=overrides, env_file=from_files, on_this_machine=True, notify=_notify)

        # Whether the checkpoint directory may be used depends on the run that a launch would resume. Finding that run
        # takes the `additions`, which are what the options and this shell add to the job file.
        rereadable_files = [path for path in env_files if path.is_file()]  # a pipe is empty by now
        additions = JobInput.read(file, rereadable_files, overrides=overrides).additions(spec)
        resumed_job = JobFile(default_runs_folder(file.parent), spec, additions=additions).find_resumable()
        check_checkpoints(
            spec.checkpoint,
            spec.name,
            resumed_job,
            fresh=False,
            variables=reveal_variables(env.select(spec.secrets) | spec.env),
        )
    except ZrunError as error:  # main() prints it to stderr; --json also reports it on stdout
        if as_json:
            problems = error.problems if isinstance(error, SpecError) else ()
            console.put_json({"file": str(file), "error": str(error), "hint": error.hint, "problems": problems})
        raise

    # It is not known where the job will be launched: on this machine, on Slurm or elsewhere.
    unused_field_warnings = find_unused(spec, Way.UNKNOWN)
    for text in (*unused_field_warnings, *check_job_timeouts(spec)):
        console.say(f"zrun: warning: {text}", "yellow")
    for text in inherited.check_unexpanded(spec.env, env.snapshot()):
        console.say(f"zrun: {text}", "yellow")

    if as_json:
        console.put_json(
            {"file": str(file), "spec": spec_to_dict(hide_credentials(spec)[0]), "not_in_force": unused_field_warnings}
        )
        return 0
    nodes = str(spec.nodes_min) if spec.nodes_min == spec.nodes_max else f"{spec.nodes_min}:{spec.nodes_max}"
    run = shorten(shlex.join(mask_words(spec.run)))
    console.put(f"{file}: valid. {spec.name}: {run} on {nodes} node(s) x {spec.nproc_per_node} rank(s)")
    return 0


def _notify(text: str) -> None:
    console.say(f"zrun: {text}")


class _WithCommand(click.Command):
    """Treats everything after the options and the file of `zrun init` as the value of --run.

    So `zrun init a.yaml python train.py` becomes `zrun init a.yaml --run 'python train.py'`.
    """

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        index = 0
        has_file = False
        while index < len(args):
            word = args[index]
            if word.partition("=")[0] in ("--name", "--run", "--json", "--help", "-h"):
                index += 2 if word in ("--name", "--run") else 1  # `--name a` is two words, and `--name=a` one
            elif not has_file and _is_job_file(word, args[index + 1 :]):
                index += 1
                has_file = True
            else:
                start = index + 1 if word == "--" else index
                args = [*args[:index], "--run", shlex.join(args[start:])]
                break
        return super().parse_args(ctx, args)


def _is_job_file(word: str, rest: list[str]) -> bool:
    """Whether a word of `zrun init` names the file to write, and does not begin the command."""
    if word.startswith("-") or word.endswith((".py", ".sh")):
        return False
    # Without the suffix, a word is the file if no command's arguments follow it, as in `zrun init myjob --name a`.
    return word.endswith((".yaml", ".yml")) or not rest or rest[0].partition("=")[0] in ("--name", "--run", "--json")


@click.command(cls=_WithCommand)
@click.argument("file", type=FILE, default=Path("job.yaml"))
@click.option("--name", help="Job name (default: the directory's name).")
@click.option(
    "--run", "script", default="train.py", show_default=True, help="The script and its arguments, or a command."
)
@json_option
def init(file: Path, name: str | None, script: str, as_json: bool) -> int:
    """Create a job file (default: job.yaml). Never overwrites an existing file.

    A command may follow: zrun init torchrun --nproc-per-node 8 train.py --lr 1e-4
    """
    from zrun.spec.from_command import job_file_for

    folder = file.absolute().parent
    text = job_file_for(script, to_job_name(name) if name else dns_label(folder.name), folder, _notify)
    try:
        atomic_files.create_exclusive(file, text.encode(), mode=0o644)
    except FileExistsError:
        raise UsageError(f"{file} already exists", "choose another name: zrun init OTHER.yaml") from None
    except OSError as error:
        raise UsageError(f"{file} cannot be written: {error.strerror}", "zrun init FOLDER/job.yaml") from error
    console.say(f"zrun: wrote {file}; `zrun check {file}` checks it, `zrun launch {file}` runs it")
    if as_json:
        console.put_json({"file": str(file)})
    return 0


@click.command()
@json_option
def schema(as_json: bool) -> int:  # noqa: ARG001 - a schema is JSON already
    """Print the JSON schema of the job file, with every default."""
    from zrun.spec.schema import schema as build_schema

    console.put_json(build_schema())
    return 0
