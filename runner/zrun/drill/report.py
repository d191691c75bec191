"""Formats a drill's results as a short text report or as JSON.

A *drill* runs a job without faults (the *baseline*) and with faults (the *disturbed* run), and compares *aspects* of
their steps, such as losses and weights. The text has three parts: `heading`, a table of `rows`, and `format_summary`.
"""

from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Final

from zrun.core.diagnosis.risk_consequences import describe_risk
from zrun.core.strings.formatting import format_duration, format_list, truncate
from zrun.drill.answer import Answer, Resume
from zrun.drill.compare import (
    EQUAL,
    FILES,
    LOSSES,
    NOT_COMPARED,
    RATES,
    SAMPLES,
    STEPS,
    WEIGHTS,
    Check,
    Comparison,
    Difference,
)
from zrun.drill.outcome import Outcome
from zrun.drill.runs import RunResult

HEAD: Final = ("fault", "detected", "recovered", "lost", "resumed from", "reported as")
_SUMMARY_WIDTH: Final = 90
_MOST_LISTED: Final = 5
_LIKELY_CAUSES: Final = {
    STEPS: "The resume continues at another step, or ends at another one.",
    SAMPLES: "The position in the data, or the seed of its shuffle, is not restored.",
    RATES: "The state of the scheduler or of the optimizer is not restored.",
    LOSSES: "Weights, random generators or the data are not restored.",
    WEIGHTS: "The optimizer's state, or these weights, are not restored.",
    FILES: "The script keeps these tensors in a variable that a resume does not restore.",
}
"""What to suspect, by the first aspect that the resume has changed."""
_MAKE_DETERMINISTIC: Final = (
    "To compare the rest, seed every generator and call torch.use_deterministic_algorithms(True)."
)


@dataclass(frozen=True, slots=True)
class Report:
    """The drill passed if `problems` is empty. `overrides` are the settings that it changed from the job file."""

    folder: Path
    baseline_run: RunResult
    disturbed: RunResult
    outcomes: Sequence[Outcome]
    """How the job has dealt with each fault. It is empty for `--fault none`, which only tests determinism."""
    step_comparison: Comparison
    problems: Sequence[str]
    overrides: Sequence[str]
    left_out_from: int | None
    """The step at which the job has skipped a *poisoned* batch, which is one that the drill has made fail."""
    answer: Answer
    """Whether the job resumes exactly, and which differences are due to the resume or to chance."""
    control_run: RunResult | None = None
    """A second run without faults, made if needed to tell whether a difference is due to chance."""
    restore_check: Check = field(default_factory=Check)
    """Whether each resume began with the state that the same run had earlier at that step."""
    saved_files_check: Check = field(default_factory=Check)
    """Whether both runs saved the same tensors to their files."""

    @property
    def passed(self) -> bool:
        return not self.problems


def heading(report: Report) -> list[str]:
    baseline = report.baseline_run
    disturbed = report.disturbed
    traced = baseline.run_trace
    steps = f"{traced.last_step} steps" if traced.start == 1 else f"steps {traced.start} to {traced.last_step}"
    size = f"{steps} on {traced.world_size} rank{'s' if traced.world_size > 1 else ''}"
    times = f"undisturbed {format_duration(baseline.seconds)}, disturbed {format_duration(disturbed.seconds)}"
    lines = [f"{size}, {times}; {report.folder}"]
    if report.overrides:
        lines.append(f"for this drill: {', '.join(report.overrides)} (needed by the chosen faults)")
    return lines


def rows(report: Report) -> list[list[str]]:
    """Return one table row per fault, with the columns of HEAD."""
    return [_row(outcome) for outcome in report.outcomes]


def _row(outcome: Outcome) -> list[str]:
    summary = outcome.summary
    if not summary:
        summary = f"NOT SURVIVED: {outcome.problem}" if outcome.problem else "-"

    source = outcome.resumed_from
    return [
        str(outcome.fault),
        _seconds(outcome.detected_s),
        _seconds(outcome.recovered_s),
        "-" if outcome.steps_lost is None else str(outcome.steps_lost),
        "-" if source is None else f"{source['tier']}, step {source['step']}",
        truncate(" ".join(summary.split()), _SUMMARY_WIDTH),
    ]


def format_summary(report: Report) -> list[str]:
    """Return the lines below the table: the comparison, the verdict and any problems."""
    compared = report.step_comparison
    aspect_results = " · ".join(f"{aspect} {equality}" for aspect, equality in compared.outcome_by_aspect.items())
    repeats = f", {compared.repeated_step_count} repeated across all ranks" if compared.repeated_step_count else ""
    lines = [f"{aspect_results}  ({compared.steps} steps{repeats})"]
    checks = _checks_by_name(report)
    lines.append(" · ".join(f"{aspect} {check.outcome}" for aspect, check in checks.items()))

    unchecked = {
        aspect: check.why_not for aspect, check in checks.items() if check.outcome == NOT_COMPARED and check.why_not
    }
    aspects_by_reason: dict[str, list[str]] = {}
    for aspect, why in (compared.why_not | unchecked).items():
        aspects_by_reason.setdefault(why, []).append(aspect)
    lines += [f"{', '.join(aspects)} not compared: {why}" for why, aspects in aspects_by_reason.items()]
    lines += compared.coverage_gaps

    if report.baseline_run.training_count > 1:
        lines.append(f"only the first of the command's {report.baseline_run.training_count} trainings was drilled")
    if report.left_out_from is not None:
        lines.append(
            f"the poisoned batch was skipped as expected: from step {report.left_out_from} the runs train on "
            f"different batches, so only earlier steps are compared"
        )
    if compared.other_differing_metrics:
        lines.append(f"other metrics that differ (ignored): {', '.join(compared.other_differing_metrics)}")

    if report.passed:
        return [*lines, f"PASSED: {_describe_pass(report)}{_describe_unseen(report)}"]
    details = [*report.problems, *_explain(report), f"output: {report.disturbed.log}"]
    return [*lines, f"NOT PASSED{_describe_failure(report)}", *(f"  {text}" for text in details)]


def _checks_by_name(report: Report) -> dict[str, Check]:
    """Return the comparisons other than that of the steps, by their names in the report."""
    if not report.outcomes:  # without faults, nothing is restored
        return {"saved files": report.saved_files_check}
    return {"restored state": report.restore_check, "saved files": report.saved_files_check}


def list_unseen(report: Report) -> list[str]:
    """Return all that the drill has not compared."""
    compared = report.step_comparison
    # The text of each gap begins with the name of its aspect.
    partly_compared = {gap.split()[0] for gap in compared.coverage_gaps}
    unseen = [
        *compared.why_not,
        *(f"some {aspect}" for aspect in compared.outcome_by_aspect if aspect in partly_compared),
    ]
    for aspect, check in _checks_by_name(report).items():
        unseen += [aspect] if check.outcome == NOT_COMPARED else check.left_out
    return [*unseen, "the script's other variables"]


def _describe_unseen(report: Report) -> str:
    *unseen, last = list_unseen(report)
    if not unseen:
        return f"; not compared: {last}"
    return f"; not compared: {format_list(unseen, _MOST_LISTED)}, and {last}"


def _describe_pass(report: Report) -> str:
    """Return the text after "PASSED: ", which claims only what the drill has tested."""
    if not report.outcomes:  # no fault was injected
        has_equal_weights = report.step_comparison.outcome_by_aspect[WEIGHTS] == EQUAL
        return "the script is deterministic" if has_equal_weights else "the runs are equal in what was compared"
    match report.answer.resume:
        case Resume.EXACT:
            return "every fault was survived, and the job resumes exactly"
        case Resume.STARTED_OVER:
            return "every fault was survived, but by starting over, so no resume was tested"
        case _:
            return "every fault was survived"


def _describe_failure(report: Report) -> str:
    match report.answer.resume:
        case Resume.WRONG:
            return ": the resume is not exact"
        case Resume.NONDETERMINISTIC if report.restore_check.outcome == EQUAL:
            restored = "each resume began with the right parameters and optimizer state"
            return f": the script is not deterministic, but {restored}{_describe_unseen(report)}"
        case Resume.NONDETERMINISTIC:
            return ": the script is not deterministic"
        case _:
            return ""


def _explain(report: Report) -> list[str]:
    """Say how the drill has told the resume from chance, and what to do."""
    by_resume = report.answer.resume_difference
    by_chance = report.answer.chance_difference
    lines = []
    # Why a difference is put down to chance. A drill without faults, and so without `outcomes`, need not say that.
    if by_chance is not None and by_chance == report.step_comparison.first_difference and report.outcomes:
        lines.append("The runs differ before the first fault.")
    elif by_chance is not None and report.outcomes:
        lines.append(f"Two runs without faults differ too: {by_chance.describe('first', 'second')}")

    # Why a difference is put down to the resume.
    if report.restore_check.differences:
        # This check compares the state after a resume with the same run's state before the fault.
        lines.append("Both values are from the disturbed run, so the resume causes this.")
    elif by_resume is not None and by_chance is not None:
        lines.append(f"The script is not deterministic, but this differs only after a resume: {by_resume}")
    elif by_resume is not None:
        lines.append("Two runs without faults are equal, so the resume causes this.")

    if by_resume is not None:
        lines.append(_LIKELY_CAUSES[by_resume.what])
    elif by_chance is not None:
        lines.append(_MAKE_DETERMINISTIC)

    if report.answer.resume is Resume.STARTED_OVER:
        lines.append("The script has to save before a fault, and to load that checkpoint at a restart.")
        if report.baseline_run.ended_early:  # the drill has stopped the script before its last step
            lines.append(
                f"If its first save comes after step {report.baseline_run.run_trace.last_step}, raise --steps."
            )

    risks = report.disturbed.verdict.get("resume_risks") or []
    return lines + [describe_risk(risk["code"], risk["what"]) for risk in risks]


def _seconds(value: float | None) -> str:
    if value is None:
        return "-"
    return f"{value:.2f}s" if value < 10 else f"{value:.0f}s"


def as_json(report: Report) -> dict[str, Any]:
    compared = report.step_comparison
    return {
        "passed": report.passed,
        "resume": report.answer.resume.value,
        "problems": list(report.problems),
        "folder": str(report.folder),
        "overrides": list(report.overrides),
        "runs": {
            run.name: _run_json(run)
            for run in (report.baseline_run, report.disturbed, report.control_run)
            if run is not None
        },
        "faults": [_fault_json(outcome) for outcome in report.outcomes],
        "equal": {
            **compared.outcome_by_aspect,
            "restored": report.restore_check.outcome,
            "files": report.saved_files_check.outcome,
            "not_compared": list_unseen(report),
            "why_not": compared.why_not,
            "steps": compared.steps,
            "again": compared.repeated_step_count,
            "gaps": list(compared.coverage_gaps),
            "first_difference": _difference_json(compared.first_difference),
            "first_by_resume": _difference_json(report.answer.resume_difference),
            "first_by_chance": _difference_json(report.answer.chance_difference),
            "other_metrics_differ": list(compared.other_differing_metrics),
            "left_out_from": report.left_out_from,
        },
    }


def _difference_json(difference: Difference | None) -> dict[str, Any] | None:
    return None if difference is None else asdict(difference)


def _run_json(run: RunResult) -> dict[str, Any]:
    return {
        "state": run.state,
        "reason": run.verdict.get("reason"),
        "exit_code": run.code,
        "seconds": round(run.seconds, 3),
        "steps": run.run_trace.last_step,
        "ended_early": run.ended_early,
        "trainings": run.training_count,
        "ranks": run.run_trace.world_size,
        "attempts": len(run.verdict.get("attempts") or []),
        "log": str(run.log),
        "run": str(run.run.root) if run.run is not None else None,
    }


def _fault_json(outcome: Outcome) -> dict[str, Any]:
    fault = outcome.fault
    return {
        "kind": fault.kind.name,
        "rank": fault.rank,
        "step": fault.step,
        "came": outcome.injection_record or None,
        "survived": not outcome.problem,
        "problem": outcome.problem or None,
        "told": outcome.summary or None,
        "detected_s": None if outcome.detected_s is None else round(outcome.detected_s, 3),
        "recovered_s": None if outcome.recovered_s is None else round(outcome.recovered_s, 3),
        "steps_lost": outcome.steps_lost,
        "resumed_from": outcome.resumed_from,
        "incidents": [incident["id"] for incident in outcome.incidents],
        "said_by_the_job": [
            {key: incident.get(key) for key in ("class", "rank", "detected_s", "recovered_s", "steps_lost")}
            for incident in outcome.incidents
        ],
    }
