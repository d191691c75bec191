"""Words a job's stall for the console and `zrun status`, and decides when the console says it."""

import time
from datetime import datetime
from typing import Final

from zrun.cli.output.verdict_rows import format_message
from zrun.core.states import SUSPECTED_HANG
from zrun.core.strings.formatting import format_duration, format_ranks_with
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
    subject = stall["text"] if stall["incident"] is None else _describe_age(stall)
    return f"stall: {subject}; {_describe_deadline(stall)}"


def _describe_age(stall: StallStatus) -> str:
    return f"no progress for {format_duration(stall['stalled_s'])}"


def _describe_deadline(stall: StallStatus) -> str:
    """Say when zrun will act, in local time, or that it will not."""
    if stall["ends_at"] is None:
        return f"zrun will not end the attempt: {stall['why_not_ended']}"
    layout = "at %H:%M:%S" if (stall["ends_in_s"] or 0.0) < _DAY_S / 2 else "on %Y-%m-%d at %H:%M"
    moment = datetime.fromisoformat(stall["ends_at"]).astimezone().strftime(layout)
    # Ranks that work, or that pause as their phase allows, will probably go on.
    condition = "if that lasts, " if stall["activity"] in _WORK or stall["incident"] is None else ""
    return f"{condition}zrun {'restarts the job' if stall['restarts'] else 'ends the attempt'} {moment}"


class StallLines:
    """Gets the stall of each polled status in `line_for`, and remembers what the console has said of it."""

    def __init__(self) -> None:
        self._began_at = -_DAY_S
        self._seen_at = 0.0
        self._shown: StallStatus | None = None
        self._has_shown_work = False

    def line_for(self, stall: StallStatus, now_s: float, job: str) -> str | None:
        """Return the message to print now, if any. `now_s` is the status's time, and `job` the job's id."""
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
        shown = self._shown
        self._shown = stall
        self._has_shown_work |= stall["activity"] in _WORK
        if shown is None or shown["ranks"] != stall["ranks"]:
            message = _format_stall(stall, job)
        else:
            message = _format_change(stall, shown, job)
        return f"{time.strftime('%H:%M:%S')} {message}"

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
        return has_gained_line or is_repeat_due or _has_other_end(stall, shown)


def _has_other_end(stall: StallStatus, shown: StallStatus) -> bool:
    return abs(_length_s(stall) - _length_s(shown)) > _SAME_TIME_S or stall["restarts"] != shown["restarts"]


def _length_s(stall: StallStatus) -> float:
    """Return how long the stall may last in all, or 0 if it is never ended."""
    return 0.0 if stall["ends_in_s"] is None else stall["stalled_s"] + stall["ends_in_s"]


def _is_notable(stall: StallStatus) -> bool:
    """Whether the stall has lasted, and for longer than the pauses that the job has completed in this phase."""
    least_s = BUSY_PAUSE_S if stall["activity"] in {*_WORK, Activity.WAITING} else IDLE_PAUSE_S
    return stall["stalled_s"] >= max(least_s, USUAL_FACTOR * stall["usual_s"])


def _format_stall(stall: StallStatus, job: str) -> str:
    details = {
        "at": "; ".join(filter(None, [stall["position"], _describe_age(stall)])),
        "waiting": stall["waiting"],
        "hint": stall["hint"],
        "next": _describe_deadline(stall) + _offer_restart(stall, job),
    }
    return format_message(_headline(stall), details)


def _format_change(stall: StallStatus, shown: StallStatus, job: str) -> str:
    """Give only what has changed since the message for `shown`."""
    if (_headline(stall), stall["hint"]) == (_headline(shown), shown["hint"]):
        who = format_ranks_with(stall["ranks"], "has", "have")
        return f"{who} made {_describe_age(stall)}; {_describe_deadline(stall)}"

    offer = _offer_restart(stall, job) if shown["activity"] in _WORK else ""
    details = {
        "waiting": stall["waiting"] if stall["waiting"] != shown["waiting"] else None,
        "hint": stall["hint"] if stall["hint"] != shown["hint"] else None,
        "next": _describe_deadline(stall) + offer if offer or _has_other_end(stall, shown) else None,
    }
    return format_message(_headline(stall), details)


def _headline(stall: StallStatus) -> str:
    return stall["text"] if stall["incident"] is None else f"{SUSPECTED_HANG}: {stall['text']}"


def _offer_restart(stall: StallStatus, job: str) -> str:
    if stall["activity"] in _WORK:
        return ""
    when = "now" if stall["restart_skips_save"] else "after a wait for a save"
    return f"; `zrun restart {job}` {'does so' if stall['restarts'] else 'restarts the job'} {when}"
