"""`zrun drill`: runs a job without and with injected faults and prints the comparison. See zrun.drill."""

import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final, NoReturn

import click

from zrun.cli.job_options import forward_options, job_options, load_with_env_files
from zrun.cli.options import FILE, json_option, parse_duration
from zrun.cli.output import console
from zrun.core.errors import Exit, UsageError
from zrun.core.host import atomic_files
from zrun.core.states import JobState
from zrun.drill import faults as kinds
from zrun.drill import outcome, report, runs
from zrun.drill.compare import compare
from zrun.drill.runs import DrillRequest, RunResult
from zrun.spec.job import JobSpec

_REPORT: Final = "report.json"


@click.command()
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
@job_options
@click.option("--within", metavar="DURATION", help="Time limit per run; exceeding it fails the drill.")
@json_option
def drill(
    file: Path,
    arguments: tuple[str, ...],
    faults: tuple[str, ...],
    variables: tuple[str, ...],
    env_files: tuple[Path, ...],
    overrides: tuple[str, ...],
    within: str | None,
    as_json: bool,
) -> int:
    """Inject faults into the job in FILE and check that it recovers.

    Runs the job twice in drills/ next to FILE, without and with faults. With Session, it also compares every loss,
    sample and weight. Exits 0 if the job survived every fault and the results match.

    \b
    Examples:
      zrun drill job.yaml
      zrun drill job.yaml --fault kill:rank=1,step=20 --fault hang:rank=0,step=60 -- --steps 100
    """  # noqa: D301 - click needs a real backspace character
    asked_faults = kinds.parse_all(faults)
    spec = load_with_env_files(
        file, env_files, overrides=overrides, env=variables, args=arguments, on_this_machine=True
    )
    _check(spec, asked_faults)
    within_s = parse_duration(within) if within is not None else None
    asked = DrillRequest(file, spec, arguments, forward_options(variables, env_files, overrides), within_s)
    found = _run_drill(asked, asked_faults)
    try:
        atomic_files.write_json(found.folder / _REPORT, report.as_json(found))
    except OSError as error:  # still print the result, which took two full runs
        console.say(f"zrun: {found.folder / _REPORT} cannot be written: {error.strerror or error}")
    if as_json:
        console.put_json(report.as_json(found))
    else:
        _show(found)
    return Exit.DONE if found.passed else Exit.OWN_FAILURE


def _check(spec: JobSpec, faults: list[kinds.Fault]) -> None:
    """Reject an impossible drill before running anything."""
    if spec.nodes_min > 1:
        raise UsageError(
            f"a drill runs on one machine, but the job sets nodes: {spec.nodes_min}",
            "zrun drill FILE --set nodes=1, perhaps with a smaller nproc_per_node",
        )
    if isinstance(spec.nproc_per_node, int):
        kinds.check_ranks(faults, spec.nproc_per_node)


def _run_drill(asked: DrillRequest, faults: list[kinds.Fault]) -> report.Report:
    """Run the drill. Raises UsageError if a fault targets a rank or step that the baseline run did not have."""
    folder = runs.make_folder(asked)
    console.say(f"zrun: running the job without and then with faults, in {folder}")
    with _stopped_by_signals(), _bar() as on_step:
        baseline = runs.Run(asked, folder, runs.UNDISTURBED, on_step).run()
        _require_clean_baseline(baseline)
        placed = kinds.schedule_faults(faults, baseline.traced.world_size, baseline.traced.last_step)
        more = kinds.overrides(placed, asked.spec.watchdog.patience_s)
        for one in placed:
            console.say(f"zrun: fault: {one}")
        disturbed = runs.Run(asked, folder, runs.DISTURBED, on_step, placed, more).run()
    found = outcome.outcomes(placed, disturbed)
    left_out_from = outcome.left_out_from(found)
    compared = compare(baseline.traced, disturbed.traced, None if left_out_from is None else left_out_from - 1)
    problems = outcome.problems(baseline, disturbed, found, compared)
    return report.Report(folder, baseline, disturbed, found, compared, problems, more, left_out_from)


def _require_clean_baseline(baseline: RunResult) -> None:
    """Require a clean baseline run, without which the comparison would be meaningless."""
    reason = str(baseline.verdict.get("reason") or f"zrun launch ended with code {baseline.code}")
    if baseline.too_long:
        raise UndrilledError(
            f"the run without faults did not finish within {baseline.seconds:.0f}s", "increase --within"
        )
    if baseline.state != JobState.SUCCEEDED:
        raise UndrilledError(f"the run without faults is {baseline.state}: {reason}", f"see {baseline.log}")
    if real := [one for one in baseline.verdict.get("incidents") or [] if not one["suspicion"]]:
        raise UndrilledError(f"the run without faults had an incident: {real[0]['headline']}", f"see {baseline.log}")
    if not baseline.traced.steps:
        raise UndrilledError(
            "no training step was detected in the run without faults, so faults cannot be scheduled",
            "zrun detects steps through Session or a torch optimizer",
        )


class UndrilledError(UsageError):
    """The job cannot be drilled because its baseline run is unusable."""

    exit_code = Exit.OWN_FAILURE


@contextmanager
def _stopped_by_signals() -> Iterator[None]:
    """Treat SIGTERM and SIGHUP like Ctrl-C, so that they stop the running job. Respects nohup."""

    def interrupt(*_: object) -> NoReturn:
        raise KeyboardInterrupt

    handled = {one for one in (signal.SIGTERM, signal.SIGHUP) if signal.getsignal(one) != signal.SIG_IGN}
    before = {one: signal.signal(one, interrupt) for one in handled}
    try:
        yield
    finally:
        for one, handler in before.items():
            signal.signal(one, handler)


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
    most = [0]
    with Progress(*columns, console=Console(stderr=True), transient=True) as progress:

        def on_step(name: str, step: int) -> None:
            if name not in tasks:  # the total is known only after the first run
                tasks[name] = progress.add_task(name, total=most[0] or None)
            most[0] = max(most[0], step)
            progress.update(tasks[name], completed=step)

        yield on_step


def _show(found: report.Report) -> None:
    for line in report.heading(found):
        console.put(console.clean(line))
    if found.outcomes:
        console.put(console.clean(console.table(report.HEAD, report.rows(found))))
    for line in report.format_summary(found):
        console.put(console.clean(line))
