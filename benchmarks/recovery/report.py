"""Turns the results into a summary for the manual, and full tables for the page of methods."""

import ast
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from statistics import median
from typing import Final

from benchmarks.recovery import chart
from benchmarks.recovery.launchers import LAUNCHERS, SCRIPTS, script_of
from benchmarks.recovery.results import FAULTS, GUILTY_RANK, JOBS, Outcome, Results, launchers_of
from tests.support.repository import ROOT

MANUAL: Final = ROOT / "docs" / "benchmarks.md"
METHODS: Final = ROOT / "benchmarks" / "README.md"
CHART: Final = ROOT / "docs" / "images" / "recovery.svg"
RESULTS_HEADING: Final = "### Results\n\n"
"""On both pages, the results stand between this heading and the next one."""


def needed_lines(script: Path) -> int:
    """Count the lines of code that `script` adds to the plain loop or changes in it, apart from their indentation."""

    def code(path: Path) -> Counter[str]:
        source = path.read_text()
        docstring = ast.parse(source).body[0]
        lines = map(str.strip, source.splitlines()[docstring.end_lineno :])
        return Counter(line for line in lines if line and not line.startswith(("#", "from workload ")))

    return (code(script) - code(SCRIPTS / "plain.py")).total()


def summarize(values: Sequence[float | None], digits: int = 1) -> str:
    """Return the median and the range, and say how many trials have no value."""
    known = [value for value in values if value is not None]
    if not known:
        return "Never"
    text, low, high = (f"{pick(known):.{digits}f}" for pick in (median, min, max))
    if low != high:
        text += f" ({low} to {high})"
    if len(known) < len(values):
        text += f"; never in {len(values) - len(known)} of {len(values)}"
    return text


def describe_blame(cell: list[Outcome]) -> str:
    alone = sum(outcome.named_ranks == [GUILTY_RANK] for outcome in cell)
    with_others = sum(GUILTY_RANK in outcome.named_ranks for outcome in cell) - alone
    return f"{alone} of {len(cell)}" + (f"; with the other rank in {with_others}" if with_others else "")


def markdown(heading: list[str], rows: list[list[str]]) -> str:
    first, *others = (f"| {' | '.join(row)} |" for row in (heading, *rows))
    return "\n".join([first, "|" + "---|" * len(heading), *others])


def fault_table(results: Results, job: str) -> str:
    rows = [
        [
            FAULTS[fault],
            LAUNCHERS[name].title,
            summarize([outcome.named_s for outcome in cell]),
            describe_blame(cell),
            summarize([outcome.next_step_s for outcome in cell]),
            summarize([outcome.all_ranks_s for outcome in cell]),
            summarize([outcome.repeated_steps for outcome in cell], digits=0),
        ]
        for fault in JOBS[job]
        for name in launchers_of(job)
        if (cell := results.cell(job, name, fault))
    ]
    heading = ["Fault", "Launcher", "Named, s", "Guilty rank named", "Next step, s", "All ranks, s", "Repeated steps"]
    return markdown(heading, rows)


def ratio_table(results: Results) -> str:
    rows = []
    for job, faults in JOBS.items():
        for fault in faults:
            times = {name: seconds for name in launchers_of(job) if (seconds := results.next_step_s(job, name, fault))}
            own_s = times.pop("zrun", None)
            if own_s and times:
                best = min(times, key=times.__getitem__)
                rows.append([job.capitalize(), FAULTS[fault], LAUNCHERS[best].title, f"{own_s / times[best]:.2f} x"])
    return markdown(["Job", "Fault", "Fastest peer", "zrun's time to the next step, against that peer's"], rows)


def launcher_table(results: Results) -> str:
    rows = [
        [launcher.title, results.versions[name], str(needed_lines(script_of(name, "loop"))), launcher.default_limit]
        for name, launcher in LAUNCHERS.items()
        if name in results.versions
    ]
    return markdown(["Launcher", "Version", "Lines that the loop needs", "Default wait at a hang"], rows)


def tables(results: Results) -> str:
    subjects = {
        "trainer": "the unedited Trainer script",
        "loop": f"the loop, with a limit of {results.settings.limit_s:g} s for hangs",
    }
    parts = []
    for job, faults in JOBS.items():
        if any(results.cell(job, name, fault) for name in launchers_of(job) for fault in faults):
            parts += [f"These are the medians and ranges for {subjects[job]}:", fault_table(results, job)]
    return "\n\n".join([*parts, launcher_table(results)])


def with_results(page: str, text: str) -> str:
    """Return the `page` with this text in place of any earlier results."""
    before, rest = page.split(RESULTS_HEADING)
    after = rest[rest.index("\n\n#") :]
    return f"{before}{RESULTS_HEADING}{text}{after}"


def render(results: Results) -> dict[Path, str]:
    """Return the new content of each file that shows the results."""
    summary = f"![{chart.TITLE}](images/{CHART.name})\n\n{ratio_table(results)}"
    return {
        MANUAL: with_results(MANUAL.read_text(), summary),
        METHODS: with_results(METHODS.read_text(), tables(results)),
        CHART: chart.draw(results),
    }


def publish(results: Results) -> None:
    for path, text in render(results).items():
        path.write_text(text)
