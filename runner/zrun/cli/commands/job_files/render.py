"""`zrun render`: prints a job as a scheduler's script or manifest. The targets are in zrun.render."""

import shutil
import sys
from importlib import import_module
from pathlib import Path

import click

from zrun.cli.options import json_option
from zrun.cli.output import console
from zrun.core.errors import Exit
from zrun.render.target import TARGETS, RenderRequest, RenderResult
from zrun.spec.load import load_job


@click.command()
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False))
@click.argument("options", nargs=-1, type=click.UNPROCESSED)
@click.option(
    "--to", "target", type=click.Choice(sorted(TARGETS)), required=True, help="Scheduler or platform to render for."
)
@click.option(
    "-e",
    "--env",
    "variables",
    multiple=True,
    metavar="K[=V]",
    help="Set an environment variable; K alone copies it from this shell.",
)
@click.option("--set", "overrides", multiple=True, metavar="a.b=c", help="Override a job file field.")
@json_option
def render(
    file: Path,
    options: tuple[str, ...],
    target: str,
    variables: tuple[str, ...],
    overrides: tuple[str, ...],
    as_json: bool,
) -> int:
    """Print the job in FILE as a script or manifest for the scheduler chosen with --to.

    Options after -- are specific to that scheduler.

    \b
    Example:
      zrun render --to slurm job.yaml -- --partition=gpu --time=1-0
    """  # noqa: D301 - click needs a real backspace character
    made = render_job(target, file, variables, overrides, options)
    for hint in made.hints:
        console.say(f"zrun: {hint}", "yellow")
    console.put_json({"target": target, "text": made.text}) if as_json else console.put(made.text.rstrip("\n"))
    return Exit.DONE


def render_job(
    target: str, file: Path, variables: tuple[str, ...], overrides: tuple[str, ...], options: tuple[str, ...]
) -> RenderResult:
    """Render a job file. Raises SpecError if it is invalid, or UsageError if the target cannot express it."""
    spec = load_job(file, overrides=overrides, env=variables)
    same = [
        word for name, values in (("--set", overrides), ("-e", variables)) for one in values for word in (name, one)
    ]
    asked = RenderRequest(spec, file.absolute(), find_executable(), tuple(same), options=options)
    made: RenderResult = import_module(TARGETS[target]).render(asked)
    return made


def find_executable() -> str:
    """Find the `zrun` executable, preferably next to this interpreter, because PATH differs on other nodes."""
    beside = Path(sys.executable).with_name("zrun")
    return str(beside) if beside.is_file() else shutil.which("zrun") or "zrun"
