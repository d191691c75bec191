"""Formats a drill's results as a short text report or as JSON."""

from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Final

from zrun.core.formatting import format_duration, truncate
from zrun.drill.compare import NOT_COMPARED, Comparison
from zrun.drill.outcome import Outcome
from zrun.drill.runs import RunResult

HEAD: Final = ("fault", "detected", "recovered", "lost", "resumed from", "reported as")
_WIDTH: Final = 90


@dataclass(frozen=True, slots=True)
class Report:
    """The drill passed if `problems` is empty. `overrides` are the settings that it changed from the job file."""

    folder: Path
    calm: RunResult
    disturbed: RunResult
    outcomes: Sequence[Outcome]
    compared: Comparison
    problems: Sequence[str]
    overrides: Sequence[str]
    left_out_from: int | None
    """The step at which a poisoned batch was skipped."""

    @property
    def passed(self) -> bool:
        return not self.problems


def heading(report: Report) -> list[str]:
    baseline, disturbed = report.calm, report.disturbed
    size = f"{baseline.traced.last_step} steps on {baseline.traced.world_size} ranks"
    times = f"undisturbed {format_duration(baseline.seconds)}, disturbed {format_duration(disturbed.seconds)}"
    lines = [f"{size}, {times}; {report.folder}"]
    if report.overrides:
        lines.append(f"for this drill: {', '.join(report.overrides)} (needed by the chosen faults)")
    return lines


def rows(report: Report) -> list[list[str]]:
    """Return one table row per fault, with the columns of HEAD."""
    return [
        [
            str(one.fault),
            _seconds(one.detected_s),
            _seconds(one.recovered_s),
            "-" if one.steps_lost is None else str(one.steps_lost),
            "-" if one.resumed_from is None else f"{one.resumed_from['tier']}, step {one.resumed_from['step']}",
            truncate(
                " ".join((one.summary or (f"NOT SURVIVED: {one.problem}" if one.problem else "-")).split()), _WIDTH
            ),
        ]
        for one in report.outcomes
    ]


def format_summary(report: Report) -> list[str]:
    """Return the lines below the table: the comparison, the verdict and any problems."""
    compared = report.compared
    outcomes = " · ".join(f"{what} {outcome}" for what, outcome in compared.outcome.items())
    again = f", {compared.again} repeated across all ranks" if compared.again else ""
    lines = [f"{outcomes}  ({compared.steps} steps{again})"]
    reasons: dict[str, list[str]] = {}
    for what, why in compared.why_not.items():
        reasons.setdefault(why, []).append(what)
    if NOT_COMPARED in compared.outcome.values() and compared.why_not:
        lines += [f"{', '.join(whats)} not compared: {why}" for why, whats in reasons.items()]
    if report.left_out_from is not None:
        lines.append(
            f"the poisoned batch was skipped as expected: from step {report.left_out_from} the runs train on "
            f"different batches, so only earlier steps are compared"
        )
    if compared.others:
        lines.append(f"other metrics that differ (ignored): {', '.join(compared.others)}")
    if report.passed:
        return [
            *lines,
            "PASSED: every fault was survived" if report.outcomes else "PASSED: the script is deterministic",
        ]
    lines += ["NOT PASSED", *(f"  {text}" for text in report.problems)]
    if hint := _hint(report):
        lines.append(f"  {hint}")
    return [*lines, f"  output: {report.disturbed.log}"]


def _hint(report: Report) -> str:
    first = report.compared.first
    if first is None or not report.outcomes:
        return ""
    if all(not one.came or first.step < int(one.came["step"]) for one in report.outcomes):
        return "the runs differ before the first fault, so the script is not deterministic; confirm with `--fault none`"
    return "use `--fault none` to check whether two undisturbed runs are equal"


def _seconds(value: float | None) -> str:
    return "-" if value is None else f"{value:.2f}s" if value < 10 else f"{value:.0f}s"


def as_json(report: Report) -> dict[str, Any]:
    compared = report.compared
    return {
        "passed": report.passed,
        "problems": list(report.problems),
        "folder": str(report.folder),
        "overrides": list(report.overrides),
        "runs": {run.name: _run(run) for run in (report.calm, report.disturbed)},
        "faults": [_fault(one) for one in report.outcomes],
        "equal": {
            **compared.outcome,
            "why_not": compared.why_not,
            "steps": compared.steps,
            "again": compared.again,
            "first_difference": asdict(compared.first) if compared.first is not None else None,
            "other_metrics_differ": list(compared.others),
            "left_out_from": report.left_out_from,
        },
    }


def _run(run: RunResult) -> dict[str, Any]:
    return {
        "state": run.state,
        "reason": run.verdict.get("reason"),
        "exit_code": run.code,
        "seconds": round(run.seconds, 3),
        "steps": run.traced.last_step,
        "ranks": run.traced.world_size,
        "attempts": len(run.verdict.get("attempts") or []),
        "log": str(run.log),
        "run": str(run.run.root) if run.run is not None else None,
    }


def _fault(one: Outcome) -> dict[str, Any]:
    fault = one.fault
    return {
        "kind": fault.kind.name,
        "rank": fault.rank,
        "step": fault.step,
        "came": one.came or None,
        "survived": not one.problem,
        "problem": one.problem or None,
        "told": one.summary or None,
        "detected_s": None if one.detected_s is None else round(one.detected_s, 3),
        "recovered_s": None if one.recovered_s is None else round(one.recovered_s, 3),
        "steps_lost": one.steps_lost,
        "resumed_from": one.resumed_from,
        "incidents": [i["id"] for i in one.incidents],
        "said_by_the_job": [
            {k: i.get(k) for k in ("class", "rank", "detected_s", "recovered_s", "steps_lost")} for i in one.incidents
        ],
    }
