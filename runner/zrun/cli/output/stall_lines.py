"""Words a job's stall for the console and `zrun status`, and decides when the console says it."""

import time
from datetime import datetime
from typing import Final

from zrun.core.strings.formatting import format_duration
from zrun.decisions.hang.stall_terms import USUAL_FACTOR, Activity
from zrun.decisions.views.account import BUSY_PAUSE_S, IDLE_PAUSE_S
from zrun.decisions.views.schema import StallStatus

_FIRST_REPEAT_S: Final = 120.0
"""An idle stall is named again at this age, and then whenever its age has doubled."""
_SAME_TIME_S: Final = 10.0
_LINE_WAIT_S: Final = 3.0
"""How long a new stall's message is held back for its source line."""
_DAY_S: Final = 86400.0
_WORK: Final = {Activity.BUSY, Activity.BLOCKED}


def summarize_stall(stall: StallStatus) -> str:
    """Return one line for a view that describes the stall's incident, if it has one, elsewhere."""
    subject = stall["text"] if stall["incident"] is None else stall["activity"]
    return f"stall: {subject}; {_describe_deadline(stall)}"


def _describe_deadline(stall: StallStatus) -> str:
    """Say when zrun will act, in local time, or that it will not."""
    if stall["ends_at"] is None:
        return f"zrun will not end it: {stall['why_not_ended']}"
    layout = "at %H:%M:%S" if (stall["ends_in_s"] or 0.0) < _DAY_S / 2 else "on %Y-%m-%d at %H:%M"
    moment = datetime.fromisoformat(stall["ends_at"]).astimezone().strftime(layout)
    return f"unless it goes on, zrun ends the attempt {moment}"


class StallLines:
    """Gets the stall of each polled status in `line_for`, and remembers what the console has said of it."""

    def __init__(self) -> None:
        self._began_at = -_DAY_S
        self._seen_at = 0.0
        self._shown: StallStatus | None = None
        self._has_shown_work = False

    def line_for(self, stall: StallStatus, now_s: float, job: str) -> str | None:
        """Return the line to print now, if any. `now_s` is the status's time, and `job` the job's id."""
        # A stall is named only once it has lasted for IDLE_PAUSE_S, so a later one begins at least that much later.
        began_at = now_s - stall["stalled_s"]
        if abs(began_at - self._began_at) >= IDLE_PAUSE_S / 2:
            self._seen_at = now_s
            self._shown = None
            self._has_shown_work = False
        self._began_at = began_at

        awaits_line = stall["where"] is None and now_s - self._seen_at < _LINE_WAIT_S
        if awaits_line or not _is_notable(stall) or not self._is_news(stall):
            return None
        self._shown = stall
        self._has_shown_work |= stall["activity"] in _WORK
        return _format_line(stall, job)

    def _is_news(self, stall: StallStatus) -> bool:
        shown = self._shown
        if shown is None:
            return True
        if stall["activity"] in _WORK:
            return not self._has_shown_work
        if (stall["ranks"], stall["activity"], stall["hint"]) != (shown["ranks"], shown["activity"], shown["hint"]):
            return True
        has_gained_line = stall["where"] is not None and shown["where"] is None and stall["activity"] != Activity.STUCK
        is_repeat_due = stall["stalled_s"] >= max(_FIRST_REPEAT_S, 2 * shown["stalled_s"])
        return has_gained_line or is_repeat_due or abs(_length_s(stall) - _length_s(shown)) > _SAME_TIME_S


def _length_s(stall: StallStatus) -> float:
    """Return how long the stall may last in all, or 0 if it is never ended."""
    return 0.0 if stall["ends_in_s"] is None else stall["stalled_s"] + stall["ends_in_s"]


def _is_notable(stall: StallStatus) -> bool:
    """Whether the stall has lasted, and for longer than the pauses that the job has completed in this phase."""
    least_s = BUSY_PAUSE_S if stall["activity"] in {*_WORK, Activity.WAITING} else IDLE_PAUSE_S
    return stall["stalled_s"] >= max(least_s, USUAL_FACTOR * stall["usual_s"])


def _format_line(stall: StallStatus, job: str) -> str:
    label = "suspected: " if stall["incident"] is not None else ""
    remedies = f" (`zrun restart {job}` ends it now, watchdog.patience sets the wait)"
    parts = [
        f"{time.strftime('%H:%M:%S')} {label}{stall['text']}",
        f"no progress for {format_duration(stall['stalled_s'])}",
        _describe_deadline(stall) + ("" if stall["activity"] in _WORK else remedies),
        stall["hint"],
    ]
    return "; ".join(filter(None, parts))
