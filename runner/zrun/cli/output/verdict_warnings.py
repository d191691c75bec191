"""Formats the rows of a verdict that warn of what may have affected the job's result, whether or not it succeeded."""

import os
from collections.abc import Sequence
from typing import Final

from zrun.cli.output.console import escape_control_characters, one_line
from zrun.cli.output.incident_text import headline
from zrun.cli.output.verdict_rows import LABEL_WIDTH, row, wrapped
from zrun.core.batches.bad_samples import batches_among, samples_among
from zrun.core.diagnosis.risk_consequences import consequence_of, describe_risk, list_consequences
from zrun.core.diagnosis.risks import (
    CHECKPOINT_DESTROYED,
    NOT_PUT_BACK,
    NOT_RESUMED,
    OLDER_CHECKPOINT,
    TRAINING_FAULTS,
    WEIGHTS_DIFFER,
)
from zrun.core.states import FINAL
from zrun.core.strings.formatting import format_list
from zrun.decisions.views.account import is_notable, name_skipped
from zrun.decisions.views.schema import AttemptSummary, BadLossStatus, JobVerdict, RiskStatus

_LOSSES: Final = frozenset({CHECKPOINT_DESTROYED, OLDER_CHECKPOINT})
"""The risks which say that saved work has been lost already."""
_MAX_TRAINING_FAULTS: Final = 2
_MAX_CONSEQUENCES: Final = 3
_MAX_CHANGED_FILES: Final = 5
"""One finding for each reason why zrun has not put a file back."""


def format_warnings(status: JobVerdict) -> list[str]:
    return [
        *_format_other_weights(status),
        *_format_changed_files(status),
        *_format_replaced_saves(status),
        *_format_repeated_appends(status),
        *_format_skipped_data(status),
        *_format_pauses(status),
        *_format_bad_loss(status),
        *_format_risks(status),
    ]


def _format_other_weights(status: JobVerdict) -> list[str]:
    """Name the first resume with other weights, unless the job's reason begins with it, as after a success."""
    risk = next((risk for risk in status["resume_risks"] if risk["code"] == WEIGHTS_DIFFER), None)
    if risk is None or risk["what"] in status["reason"]:
        return []
    return wrapped(f"  {'differs':<{LABEL_WIDTH}}", _with_consequence(risk))


def _with_consequence(risk: RiskStatus) -> str:
    return f"{consequence_of(risk['code'])}: {risk['what']}"


def _format_changed_files(status: JobVerdict) -> list[str]:
    findings = [risk["what"] for risk in status["resume_risks"] if risk["code"] == NOT_PUT_BACK]
    return [line for text in findings[-_MAX_CHANGED_FILES:] for line in wrapped(f"  {'files':<{LABEL_WIDTH}}", text)]


def _format_replaced_saves(status: JobVerdict) -> list[str]:
    """Each stays on one line, so that its path can be copied."""
    return [f"  {'saves':<{LABEL_WIDTH}}{escape_control_characters(text)}" for text in status["replaced_saves"]]


def _format_repeated_appends(status: JobVerdict) -> list[str]:
    appended_files = status["appended_twice"]
    if not appended_files:
        return []
    folder = os.path.commonpath([path.rpartition("/")[0] or "/" for path in appended_files])
    names = f"{', '.join(os.path.relpath(path, folder) for path in appended_files)} (in {folder})"
    return [row("repeated", f"several attempts appended to these files, so rows may be duplicated: {names}")]


def _format_skipped_data(status: JobVerdict) -> list[str]:
    lines = []
    # `quarantined` lists the samples and batches that the job leaves out. `skipped_data` describes some of them.
    if replaced := samples_among(status["quarantined"]):
        lines.append(row("replaced", f"could not be read: {', '.join(sample.label for sample in replaced)}"))
    for description in status["skipped_data"].values():
        lines += wrapped(f"  {'skipped':<{LABEL_WIDTH}}", description)
    if skipped := [entry for entry in batches_among(status["quarantined"]) if entry not in status["skipped_data"]]:
        lines.append(row("skipped", ", ".join(map(name_skipped, skipped))))
    return lines


def _format_pauses(status: JobVerdict) -> list[str]:
    """Name the last suspected hang that was never resolved, and count the resolved ones."""
    lines = []
    suspicions = [incident for incident in status["incidents"] if incident["suspicion"] and is_notable(incident, None)]
    if stalls := [incident for incident in suspicions if incident["unresolved"]]:
        lines.append(row("stalled", headline(stalls[-1])))
    if pauses := sum(not incident["unresolved"] for incident in suspicions):
        command = f"zrun incidents {status['job']}"
        lines.append(row("pauses", f"{pauses} looked like a hang but did not count as a fault: see `{command}`"))
    return lines


def _format_bad_loss(status: JobVerdict) -> list[str]:
    if not status["bad_losses"]:
        return []
    loss = status["bad_losses"][-1]
    course = f"{loss['value']} at step {loss['step']}"
    if loss["lasting"]:
        course += ", and not finite from then on"
    return [
        f"  {'bad loss':<{LABEL_WIDTH}}{one_line(course)}{escape_control_characters(format_way_back(status, loss))}"
    ]


def format_way_back(status: JobVerdict, loss: BadLossStatus) -> str:
    """Say how to return to before a non-finite loss, as a suffix for its line."""
    text = ""
    if loss["checkpoint"] is not None:
        stop = "" if status["state"] in FINAL else "stop the job and "
        text = f"; to go back, {stop}run `zrun resume {status['job']} --step {loss['checkpoint']}`"
    # The script's own save is worth naming only if it loses fewer steps than zrun's checkpoint.
    if (save := loss["script_save"]) and save["step"] > (loss["checkpoint"] or 0):
        # A step's loss is computed with the weights that the step before has left.
        doubt = ", and may already hold the bad weights" if save["step"] == loss["step"] - 1 else ""
        text += f"; the script's save of step {save['step']} is in {save['path']}{doubt}"
    return text


def _format_risks(status: JobVerdict) -> list[str]:
    """Name what has gone wrong already, and sum up the other risks by their gravest consequences."""
    training_faults = [risk for risk in status["resume_risks"] if risk["code"] in TRAINING_FAULTS]
    risks = [risk for risk in status["resume_risks"] if risk["code"] not in TRAINING_FAULTS]
    lines = [row("training", f"may be wrong: {risk['what']}") for risk in training_faults[:_MAX_TRAINING_FAULTS]]
    for risk in risks:
        if risk["code"] in _LOSSES:
            lines += wrapped(f"  {'lost':<{LABEL_WIDTH}}", _with_consequence(risk))
    risks = [risk for risk in risks if risk["code"] not in _LOSSES | {WEIGHTS_DIFFER, NOT_PUT_BACK}]
    if lost := [attempt for attempt in status["attempts"] if attempt["lost_work"]]:
        lines.append(row("lost", describe_lost_work(status["attempts"], lost)))
        risks = [risk for risk in risks if risk["code"] != NOT_RESUMED]  # the row above has said that
    if risks:
        consequences = "; ".join(list_consequences(risk["code"] for risk in risks)[:_MAX_CONSEQUENCES])
        summary = f"{consequences} ({len(risks)} found: see `zrun status {status['job']}`)"
        lines += wrapped(f"  {'risks':<{LABEL_WIDTH}}", summary)
    return lines


def describe_lost_work(attempts: Sequence[AttemptSummary], lost: Sequence[AttemptSummary]) -> str:
    """Say that the `lost` attempts have begun at step 1 again, and what that has cost."""
    numbers = [str(attempt["attempt"]) for attempt in lost]
    which = f"attempt {numbers[0]}" if len(numbers) == 1 else f"attempts {format_list(numbers, 5)}"
    text = f"{which} started over from step 1"
    if any(attempt["started_over"] for attempt in lost):  # this field means that a checkpoint was available
        text += f", without the checkpoint [{NOT_RESUMED}]"
    elif any(attempt["resumed_step"] is None for attempt in lost):
        text += ", unless the script loaded a checkpoint that zrun does not recognize"

    earlier = [attempt for attempt in attempts if attempt["attempt"] < lost[-1]["attempt"]]
    reached = max((attempt["completed_step"] or 0 for attempt in earlier), default=0)
    # With `end_unseen`, zrun's processes were lost with the attempt, which may have got further than is known.
    bound = "at least " if any(attempt["end_unseen"] for attempt in earlier) else ""
    return f"{text}; the job had reached {bound}step {reached}" if reached else text


def risk_lines(risk: RiskStatus) -> list[str]:
    """Format a resume risk and its hint for a terminal."""
    from zrun.wire.risks import MAX_TEXT_LENGTH  # imports msgspec, which `zrun status` rarely needs

    hint = [f"  hint: {one_line(risk['hint'], MAX_TEXT_LENGTH)}"] if risk["hint"] else []
    return [describe_risk(one_line(risk["code"]), one_line(risk["what"], MAX_TEXT_LENGTH)), *hint]
