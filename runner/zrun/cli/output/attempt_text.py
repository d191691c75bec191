"""Formats a job's attempts, one line each, for the verdict and `zrun status`."""

from collections.abc import Mapping, Sequence

from zrun.cli.output.console import format_duration
from zrun.core.batches.batch_id import any_batch_at
from zrun.core.diagnosis.risks import describe_checks
from zrun.core.strings.formatting import format_list
from zrun.decisions.views.schema import AttemptSummary


def format_attempts(attempts: Sequence[AttemptSummary], count: int) -> list[str]:
    """Format the last `count` attempts."""
    pairs = list(zip(attempts, [None, *attempts], strict=False))
    return [format_attempt(attempt, before) for attempt, before in pairs[-count:]]


def format_attempt(attempt: AttemptSummary, before: AttemptSummary | None = None) -> str:
    """`attempt 2: fault, steps 101-130, from step 100 (memory), verified, incident 2, 28s`."""
    outcome = "refused" if attempt.get("refused_for") else attempt["outcome"]
    steps = format_steps(attempt) or ("no step" if outcome else "no step yet")
    if not attempt["watched"]:
        steps = "steps not watched"
    caused = f", {attempt['cause']}" if attempt["cause"] else ""
    lasted = f", {format_duration(attempt['duration_s'])}" if attempt["duration_s"] is not None else ""
    return (
        f"attempt {attempt['attempt']}: {outcome or 'running'}, {steps}{format_origin(attempt, before)}{caused}{lasted}"
    )


def format_steps(attempt: AttemptSummary) -> str:
    """Format the steps that an attempt completed. The first is unknown if the coordinator was down then."""
    first = attempt["first_step"]
    last = attempt["completed_step"]
    if first and attempt["end_unseen"]:  # zrun's processes were lost too, so it may have got beyond `last`
        return f"steps from {first}"
    resumed_step = attempt["resumed_from"]["step"] if attempt["resumed_from"] else 0
    if not last or last < (first or resumed_step + 1):
        return ""  # it has completed no step of its own
    if first and all(any_batch_at(step) in attempt["quarantined"] for step in range(first, last + 1)):
        return ""  # all its batches were skipped, which a framework still counts as steps
    if first == last:
        return f"step {last}"
    return f"steps {first}-{last}" if first else f"steps to {last}"


def format_origin(attempt: AttemptSummary, before: AttemptSummary | None = None) -> str:
    """Format where an attempt resumed and which checkpoints it had to skip. `before` is the previous attempt."""
    text = ""
    if attempt["started_over"]:
        text = ", started over"
    elif resumed := attempt["resumed_from"]:
        follows_stop_at_this_step = (
            before is not None
            and before["outcome"] not in {"fault", "refused"}
            and before["completed_step"] == resumed["step"]
        )
        # Whether each part of the state agreed with the save, as in {"weights": True, "data": None}.
        parts: Mapping[str, bool | None] = attempt["resume_checks"] or {"weights": attempt["resume_verified"]}
        checks = describe_checks(parts, after_clean_stop=follows_stop_at_this_step)
        if resumed["step"] and attempt["first_step"] and not checks:  # it has trained on without a check
            checks = ", not checked"
        text = f", from step {resumed['step']} ({resumed['tier']}){checks}"
    elif attempt["resumed_at_unknown_step"]:
        text = ", after a resume at an unknown step"

    if sizes := attempt["global_batches"]:
        text += f", global batch {sizes[1]} instead of {sizes[0]}"
    if names := [checkpoint["path"].rpartition("/")[2] for checkpoint in attempt["skipped"]]:
        text += f", skipped unusable {format_list(names, 1)}"
    return text
