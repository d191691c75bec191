"""Formats a job's findings, which warn of slowness or of leaks, and how its ranks spend their time."""

from typing import cast

from zrun.cli.output.console import one_line
from zrun.core.ipc.time_account import LABELS
from zrun.decisions.views.schema import FindingStatus, TimeStatus

_LONGEST = 1500
_MIN_SHOWN = 0.005


def finding_text(finding: FindingStatus) -> str:
    """Return its line, and say so if it no longer holds."""
    return finding["text"] if finding["current"] else f"earlier, {finding['text']}"


def finding_lines(finding: FindingStatus) -> list[str]:
    """Format a finding with its topic, and with its hint while it holds."""
    line = one_line(f"{finding['topic']}: {finding_text(finding)}", _LONGEST)
    if finding["hint"] and finding["current"]:
        return [line, f"  hint: {one_line(finding['hint'], _LONGEST)}"]
    return [line]


def format_time(time: TimeStatus) -> str:
    """`time: 88% waiting for data, 12% computing and the rest`. The wait for data is named even if there is none."""
    shares = cast("dict[str, float | None]", time)
    parts = [
        f"{share:.0%} {label}"
        for name, label in LABELS.items()
        if (share := shares[name]) is not None and (share >= _MIN_SHOWN or name == "data")
    ]
    if (hung := time.get("hang", 0.0)) >= _MIN_SHOWN:
        parts.insert(0, f"{hung:.0%} hung or stalled")
    unseen = [LABELS[name] for name in LABELS if shares[name] is None]
    return f"time: {', '.join(parts)}" + (f" (which includes any {' or '.join(unseen)})" if unseen else "")


def format_waits(time: TimeStatus | None) -> str:
    """`88%/2%`: a rank's waits for data and for other ranks. One that is not seen is a question mark."""
    if time is None:
        return "-"
    return "/".join("?" if share is None else f"{share:.0%}" for share in (time["data"], time["ranks"]))
