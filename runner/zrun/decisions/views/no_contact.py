"""Words the state of a job whose nodes do not report."""

from typing import TypeVar

from zrun.core.strings.formatting import format_duration
from zrun.decisions.views.schema import JobProgress

_Progress = TypeVar("_Progress", bound=JobProgress)


def show_no_contact(progress: _Progress) -> _Progress:
    """Return a copy for display, in which such a job is UNKNOWN, and its reason names the nodes."""
    shown = progress.copy()
    known: JobProgress = progress
    silent = known.get("no_contact")
    if progress["state"] != "RUNNING" or not silent:
        return shown

    shown["state"] = "UNKNOWN"
    if not silent["lease_expired"]:
        others = silent["nodes_total"] - len(silent["nodes"])
        who = ", ".join(silent["nodes"]) + (f" and {others} more" if others else "")
        how_long = "" if silent["for_s"] is None else f" for {format_duration(silent['for_s'])}"
        shown["reason"] = f"no contact with {who}{how_long}; last known: {progress['reason'] or progress['state']}"
    return shown
