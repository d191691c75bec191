"""`zrun drill`: runs a job without and with injected faults and prints the comparison. See zrun.drill.

A *drill* shows whether a job resumes exactly. Both runs must find the same files, so zrun *protects* them: it puts back
what the script has changed after each run. This module builds the DrillRequest, and `Procedure` carries it out.
"""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

import click

from zrun.cli.commands.job_files import drilled_command
from zrun.cli.job_options import forward_options, job_options, load_with_env_files
from zrun.cli.main import report_errors
from zrun.cli.options import FILE, json_option, parse_duration
from zrun.cli.output import console
from zrun.client.registry import state_folder
from zrun.core import env
from zrun.core.errors import Exit, UsageError
from zrun.core.host import atomic_files
from zrun.drill import faults as kinds
from zrun.drill import protection, report
from zrun.drill.procedure import Procedure
from zrun.drill.runs import DrillRequest
from zrun.launch.supervisor.process import become_subreaper
from zrun.spec.job import JobSpec

_REPORT: Final = "report.json"
_COMMAND: Final = "drilled command"
"""The key in `ctx.meta` under which `_FileOrCommand` leaves the split command line, if it has no job file."""


class _FileOrCommand(click.Command):
    """Keeps a command's words from click, which would interpret the options of torchrun and of the script."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        # click parses *resiliently* for shell completion. `split.own` has the drill's own options.
        if not ctx.resilient_parsing and (split := drilled_command.split(args)) is not None:
            ctx.meta[_COMMAND] = split
            args = [*split.own, "--", "COMMAND"]  # click requires a FILE
        return super().parse_args(ctx, args)

    def collect_usage_pieces(self, ctx: click.Context) -> list[str]:  # noqa: ARG002 - click's signature
        return ["[OPTIONS]", "COMMAND | FILE [-- ARGUMENTS]"]


@click.command(cls=_FileOrCommand)
@click.argument("file", type=FILE)
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED)
@click.option(
    "--fault",
    "faults",
    multiple=True,
    metavar="kind:rank=R,step=N",
    help=(
        f"Fault to inject once; repeatable. Kinds: {', '.join(kinds.KINDS)}. If omitted, rank is the last rank "
        "and steps are spread evenly over the run. `none` compares two runs without faults. Default: one kill "
        "and one raise."
    ),
)
@click.option("--steps", type=click.IntRange(min=2), metavar="N", help="End each run after N steps.")
@job_options
@click.option("--within", metavar="DURATION", help="Time limit per run; exceeding it fails the drill.")
@json_option
@click.pass_context
def drill(
    ctx: click.Context,
    file: Path,
    arguments: tuple[str, ...],
    faults: tuple[str, ...],
    steps: int | None,
    variables: tuple[str, ...],
    env_files: tuple[Path, ...],
    overrides: tuple[str, ...],
    within: str | None,
    as_json: bool,
) -> int:
    """Check that a job resumes exactly. Give what you would give `zrun`, or a job FILE.

    Runs the job without and then with faults, in drills/, and compares the samples, learning rates, losses and all
    weights of each step. Your files are put back after each run. Exits 0 if the job survived every fault and the
    results match.

    \b
    Examples:
      zrun drill --steps 50 --nproc-per-node 2 train.py --lr 1e-4
      zrun drill job.yaml --fault kill:rank=1,step=20 --fault hang:rank=0,step=60 -- --epochs 1
    """  # noqa: D301 - click needs a real backspace character
    asked_faults = kinds.parse_all(faults)
    if (command := ctx.meta.get(_COMMAND)) is not None:
        request = drilled_command.read(command, variables, env_files, overrides)
    else:
        spec = load_with_env_files(
            file, env_files, overrides=overrides, env=variables, args=arguments, on_this_machine=True
        )
        request = DrillRequest(file, spec, arguments, forward_options(variables, env_files, overrides))

    _check(request.spec, asked_faults)
    if request.spec.copy_code:
        console.say("zrun: the drill runs in the project itself, although the job sets copy_code")
    request = replace(
        request,
        time_limit_s=parse_duration(within) if within is not None else None,
        steps=steps or 0,
        protects_files=_can_protect_files(request),
        caches=_caches(),
    )

    work = partial(_drill_and_report, request, asked_faults, as_json=as_json)
    # `in_keeper` runs the drill in a child process, which can put the files back even if this command is killed.
    return protection.in_keeper(partial(report_errors, work))


def _drill_and_report(request: DrillRequest, faults: list[kinds.Fault], *, as_json: bool) -> int:
    outcome = _run_drill(request, faults)
    try:
        atomic_files.write_json(outcome.folder / _REPORT, report.as_json(outcome))
    except OSError as error:  # still print the result, which took two full runs
        console.say(f"zrun: {outcome.folder / _REPORT} cannot be written: {error.strerror or error}")
    if as_json:
        console.put_json(report.as_json(outcome))
    else:
        _show(outcome)
    return Exit.DONE if outcome.passed else Exit.OWN_FAILURE


def _check(spec: JobSpec, faults: list[kinds.Fault]) -> None:
    """Reject an impossible drill before running anything."""
    if spec.nodes_min > 1:
        raise UsageError(
            f"a drill runs on one machine, but the job sets nodes: {spec.nodes_min}",
            "leave out --nnodes, or give a job file --set nodes=1, perhaps with fewer ranks",
        )
    if isinstance(spec.nproc_per_node, int):
        kinds.check_ranks(faults, spec.nproc_per_node)


def _can_protect_files(request: DrillRequest) -> bool:
    """Whether the drill can put back the files that the script changes.

    If it cannot, a command is refused with UsageError. A job file is drilled all the same, with a warning.
    """
    if (obstacle := protection.find_obstacle()) is None:
        return True
    problem = f"the drill cannot put back the files that the script changes, because {obstacle}"
    if request.file is None:
        raise UsageError(problem, "in a copy of the project, write a job file with `zrun init`, and drill that")
    console.say(f"zrun: warning: {problem}. Each run finds the files of the one before it.", "yellow")
    return False


def _caches() -> tuple[Path, ...]:
    """Return the folders that a drill does not put back: other jobs share them, and they hold no checkpoints."""
    cache = Path(env.get("XDG_CACHE_HOME") or "~/.cache").expanduser()
    hugging_face = Path(env.get("HF_HOME") or cache / "huggingface").expanduser()
    return (
        state_folder(),
        *(cache / name for name in ("zrun", "torch", "pip", "uv", "modelscope")),
        *(hugging_face / name for name in ("hub", "datasets", "modules", "xet")),
    )


def _run_drill(request: DrillRequest, faults: list[kinds.Fault]) -> report.Report:
    become_subreaper()  # a run's orphaned processes become children of this one, and so can still be found
    with _bar() as on_step:
        return Procedure(request, on_step, console.say).run(faults)


@contextmanager
def _bar() -> Iterator[Callable[[str, int], None]]:
    """Yield a callback that updates one progress bar per run, shown only on a terminal."""
    if not sys.stderr.isatty():
        yield lambda _, __: None
        return
    from rich.console import Console
    from rich.progress import BarColumn, Progress, TaskID, TextColumn, TimeElapsedColumn

    columns = (TextColumn("{task.description}"), BarColumn(), TextColumn("step {task.completed}"), TimeElapsedColumn())
    tasks: dict[str, TaskID] = {}
    highest_step = 0
    with Progress(*columns, console=Console(stderr=True), transient=True) as progress:

        def on_step(name: str, step: int) -> None:
            nonlocal highest_step
            if name not in tasks:  # the total is known only after the first run
                tasks[name] = progress.add_task(name, total=highest_step or None)
            highest_step = max(highest_step, step)
            progress.update(tasks[name], completed=step)

        yield on_step


def _show(outcome: report.Report) -> None:
    for line in report.heading(outcome):
        console.put(console.escape_control_characters(line))
    if outcome.outcomes:
        console.put(console.escape_control_characters(console.table(report.HEAD, report.rows(outcome))))
    for line in report.format_summary(outcome):
        console.put(console.escape_control_characters(line))
