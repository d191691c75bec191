"""Prints the changes of a job's state, such as `12:00:05 RECOVERING: rank 1 was killed by SIGKILL`.

A *stage* is a state with its reason. A recovery passes through several stages, which all repeat its cause. The cause is
printed once, and the stages after it are held back, so that a quick recovery takes few lines.
"""

import time
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from zrun.cli.output import console
from zrun.cli.output.display import Display
from zrun.cli.output.incident_text import first_line, list_details
from zrun.cli.output.stall_lines import StallLines
from zrun.cli.output.verdict_rows import format_message
from zrun.core.states import FINAL, SUSPECTED_HANG, FaultClass, JobState, ReasonCode
from zrun.core.strings.formatting import format_duration, format_ranks
from zrun.decisions.views.account import is_notable, without_cause
from zrun.decisions.views.decoding import StatusView, last_incident
from zrun.decisions.views.schema import IncidentSummary, StallStatus

QUIET_S: Final = 2.0
"""PENDING is not shown for this long after the start, while the local agent joins."""
SLOW_STAGE_S: Final = 5.0
"""A stage between the cause of a recovery and the resume is shown only once it has lasted this long."""

_AWAITING_RANKS: Final = (ReasonCode.AWAITING_EXITS, ReasonCode.AWAITING_CLEANUP, ReasonCode.AWAITING_OLD_RANKS)
_CLEANUP_DELAY_S: Final = 1.0
"""The script's cleanup may last for minutes, so the error is not held back for longer than this while it runs."""
_ORDINARY_STATES: Final = (JobState.SETUP, JobState.STARTING, JobState.RUNNING)


class _Stage(NamedTuple):
    began: float
    state: str
    reason: str


class StateLines:
    """Gets each polled status in `show`, and remembers what it has printed.

    `is_stop_known` tells whether the user has already been told of the stop that a status shows.
    """

    def __init__(self, display: Display, is_stop_known: Callable[[StatusView], bool]) -> None:
        self._display = display
        self._is_stop_known = is_stop_known
        self._quiet_until = 0.0

        self._last_handled_stage: tuple[str, str] = ("", "")
        """The state and the reason that were last dealt with, whether printed or held back."""
        self._was_suspected = False
        """Whether that reason is a suspected hang."""
        self._held_stage: _Stage | None = None
        """The stage that is not shown yet."""
        self._cause_incomplete_since: float | None = None
        """Since when a RECOVERING line has been delayed, because the restart or the fault's source line is unknown."""
        self._last_attempt: int | None = None
        self._last_resumed_attempt: int = 0
        """The newest attempt whose resume has been shown, or came before this viewer."""
        self._shown_causes: set[tuple[Any, ...]] = set()
        self._stall_lines = StallLines()
        self._announced_incident: int | None = None
        self._suspects: list[int] = []
        """These two are of the suspected hang that was last announced."""

    def note_start(self, now: float) -> None:
        """Note that this command has just started the job."""
        self._quiet_until = now + QUIET_S

    def skip_past(self, past: StatusView, *, has_new_coordinator: bool) -> None:
        """Note as shown what happened before this command."""
        for incident in past["incidents"]:
            if not incident["open"]:
                self._note_cause_if_new(incident)
        self._last_attempt = past["attempt"] if past["state"] else None
        self._last_resumed_attempt = past["attempt"]
        if has_new_coordinator:  # it begins with the state in which the job was interrupted
            self._note_handled(past)

    def _note_handled(self, status: StatusView) -> None:
        self._last_handled_stage = (status["state"], status["reason"])
        self._was_suspected = status.get("reason_code") == ReasonCode.SUSPECTED

    def show(self, status: StatusView, now: float) -> None:
        """Print what is new about the job's state. A final state is left to the verdict."""
        state = status["state"]
        self._show_missed_recoveries(status)

        incident = last_incident(status)
        if incident["class"] == FaultClass.EXIT and incident["attempt"] == status["attempt"]:
            return  # the script has exited on purpose, so there is no recovery to show, and the verdict follows
        if state == JobState.STOPPING and self._is_stop_known(status):
            return
        if state == JobState.PENDING and now < self._quiet_until:
            return

        is_suspected = state in _ORDINARY_STATES and status.get("reason_code") == ReasonCode.SUSPECTED
        if state not in FINAL and not is_suspected and not self._is_unannounced_start(status):
            self._show_state(status, incident, now)
        if (stall := status.get("stall")) is not None:
            self._show_stall(status, stall)
        elif is_suspected:  # a slow rank, or a proof on which zrun may not act
            self._show_suspicion(status, incident)

    def _is_unannounced_start(self, status: StatusView) -> bool:
        """Whether this is an ordinary first start, which gets no lines if the ranks write straight to the terminal."""
        if self._was_suspected:
            return False  # the user was told of a possible hang, and must learn that the job runs again
        return (
            self._display.output_passthrough is not None
            and status["state"] in _ORDINARY_STATES
            and status["attempt"] <= 1
        )

    def _show_state(self, status: StatusView, incident: IncidentSummary, now: float) -> None:
        """Print a new state or reason. Each stage of a recovery repeats the cause, which is printed once.

        Suppose that rank 1 crashes. The incident's headline is the CAUSE, and successive polls bring:

            state        reason                                       what is printed
            RECOVERING   CAUSE, but a restart is not certain yet      nothing, for up to SLOW_STAGE_S
            RECOVERING   CAUSE; waiting for the workers on a to exit  RECOVERING: CAUSE; the rest is held
            STARTING     any                                          nothing; this stage is held instead
            RUNNING      attempt 2 resumed at step 40                 all of it; the held stage is dropped

        A held stage is printed after all if it lasts for SLOW_STAGE_S.
        """
        state = status["state"]
        reason = status["reason"]
        code = status.get("reason_code")

        # Wait a little for the whole cause, so that it can be printed in one line.
        began = now if self._cause_incomplete_since is None else self._cause_incomplete_since
        is_incomplete = _is_restart_in_doubt(status, incident) or _awaits_source_line(status, incident)
        self._cause_incomplete_since = began if is_incomplete else None
        if is_incomplete and now - began < (_CLEANUP_DELAY_S if code == ReasonCode.AWAITING_CLEANUP else SLOW_STAGE_S):
            return

        previous_state, previous_reason = self._last_handled_stage
        was_suspected = self._was_suspected
        self._note_handled(status)
        if state != previous_state or reason != previous_reason:
            self._held_stage = None
            if previous_state == state and code == ReasonCode.SUSPICION_WITHDRAWN and not was_suspected:
                return  # a suspected hang has ended before it was announced, so its end is no news
            self._print_or_hold(status, incident, previous_state, began=began, now=now)
        self._print_held_stage_if_slow(now)

    def _print_held_stage_if_slow(self, now: float) -> None:
        if self._held_stage is not None and now - self._held_stage.began >= SLOW_STAGE_S:
            self._print_state(self._held_stage.state, self._held_stage.reason, age_s=now - self._held_stage.began)
            self._held_stage = None

    def _print_or_hold(
        self, status: StatusView, incident: IncidentSummary, previous_state: str, *, began: float, now: float
    ) -> None:
        """Print a new stage, or hold it back if it is a routine part of a recovery."""
        state = status["state"]
        reason = status["reason"]
        cause = incident["headline"]
        rest_of_reason = without_cause(reason, cause)
        awaits_exits = status.get("reason_code") in _AWAITING_RANKS

        if cause and cause in reason and self._note_cause_if_new(incident):
            # A new cause is always printed. If the rest is only the wait for the ranks to exit, that part is held.
            self._print_cause(status, state, incident, "" if awaits_exits else rest_of_reason, age_s=now - began)
            self._held_stage = _Stage(began, state, rest_of_reason) if awaits_exits else None
        elif incident["class"] == FaultClass.OUTAGE and incident["decision"] == rest_of_reason:
            # In an outage, the user learns what the job waits for, however short the delay.
            self._print_state(state, rest_of_reason)
        elif awaits_exits or state == previous_state == JobState.RECOVERING or _starts_again(status):
            # These are the routine stages between the cause and the resume.
            self._held_stage = _Stage(now, state, rest_of_reason) if rest_of_reason else None
        elif status.get("reason_code") == ReasonCode.SUSPICION_WITHDRAWN and self._suspects:
            # Unlike the job's reason, this line names the suspects that were announced.
            suspects = format_ranks(self._suspects)
            pause = format_duration(status.get("last_pause_s") or 0.0)
            self._print_state(state, f"{suspects} made progress again after {pause}; it was no hang")
        elif rest_of_reason or state != previous_state:  # otherwise the line would say nothing new
            self._print_state(state, rest_of_reason)

    def _print_cause(
        self, status: StatusView, state: str, incident: IncidentSummary, rest_of_reason: str, *, age_s: float = 0.0
    ) -> None:
        """Print an incident's cause, and below it the details, unless its suspicion or the verdict gives them."""
        is_announced = incident["id"] == self._announced_incident and incident["class"] == FaultClass.HANG
        is_decided = bool(incident["decision"]) and rest_of_reason.startswith(incident["decision"])
        is_told_elsewhere = (is_announced and not incident["paths"]) or (is_decided and state == JobState.STOPPING)
        details = {} if is_told_elsewhere else list_details(incident, status["job"])
        label = "decided" if is_decided else "next"
        self._print_state(state, format_message(first_line(incident), {**details, label: rest_of_reason}), age_s=age_s)

    def _print_state(self, state: str, reason: str, *, age_s: float = 0.0) -> None:
        """A line that was held back for `age_s` has the time at which its stage began."""
        began = time.strftime("%H:%M:%S", time.localtime(time.time() - age_s))
        line = f"{began} {state}" + (f": {reason}" if reason else "")
        self._display.message(line, console.STATE_STYLE.get(state))

    def _note_cause_if_new(self, incident: IncidentSummary) -> bool:
        """Return whether the incident's cause is yet to be shown, and note it as shown.

        A cause has one key for each failed rank, and is new only if none of them is known. So a ValueError of rank 1 is
        not printed again when the incident grows to ranks 1 and 3.
        """
        identity: tuple[Any, ...] = (incident["id"], incident["attempt"])
        if incident["paths"]:  # the ranks have taken different paths through the script
            identity += ("paths",)
        elif incident["class"] != FaultClass.HANG:  # a hang gets its `where` late, which must not make it new
            identity += (incident["exception"], incident["signal"], incident["where"])
        keys = {(*identity, rank) for rank in incident["ranks"]} or {(*identity, incident["node"])}
        is_new = self._shown_causes.isdisjoint(keys)
        self._shown_causes |= keys
        return is_new

    def _show_stall(self, status: StatusView, stall: StallStatus) -> None:
        if line := self._stall_lines.line_for(stall, status["now_s"], status["job"]):
            is_suspected = stall["incident"] is not None
            if is_suspected:
                self._note_handled(status)
                self._announced_incident = stall["incident"]
                self._suspects = stall["ranks"]
            self._display.message(line, "yellow" if is_suspected else None)

    def _show_suspicion(self, status: StatusView, incident: IncidentSummary) -> None:
        """Announce a possible hang once it has lasted, and again only if its suspects or their source line change."""
        key = "suspected", incident["id"], incident["where"], incident["busy"], *incident["ranks"]
        if key not in self._shown_causes and is_notable(incident, status["now_s"]):
            self._shown_causes.add(key)
            self._note_handled(status)
            details = {} if incident["id"] == self._announced_incident else list_details(incident, status["job"])
            self._announced_incident = incident["id"]
            self._suspects = incident["ranks"]

            plan = incident.get("plan", "")
            message = format_message(f"{SUSPECTED_HANG}: {first_line(incident)}", {**details, "next": plan})
            self._display.message(f"{time.strftime('%H:%M:%S')} {message}", "yellow")

    def _show_missed_recoveries(self, status: StatusView) -> None:
        """Print the cause of a restart, and its resume, if they came and went between two polls."""
        previous_attempt = self._last_attempt
        self._last_attempt = status["attempt"]
        for incident in status["incidents"]:
            # If the last poll saw attempt 2 and this one sees 4, the incidents of attempts 2 and 3 may be news.
            missed = previous_attempt is not None and previous_attempt <= incident["attempt"] < self._last_attempt
            if missed and not incident["suspicion"] and self._note_cause_if_new(incident):
                self._print_cause(status, JobState.RECOVERING, incident, "")
            self._show_missed_resume(status, incident, has_earlier_status=previous_attempt is not None)

    def _show_missed_resume(self, status: StatusView, incident: IncidentSummary, *, has_earlier_status: bool) -> None:
        """Print a new resolution such as "attempt 2 resumed at step 40", unless the job's reason still says that."""
        attempt = incident.get("recovered_in") or 0
        if attempt <= self._last_resumed_attempt:
            return
        self._last_resumed_attempt = attempt
        if has_earlier_status and incident["resolution"] != status["reason"]:
            self._print_state(JobState.RUNNING, incident["resolution"] or "")


def _is_restart_in_doubt(status: StatusView, incident: IncidentSummary) -> bool:
    """Whether a fault awaits its decision in an attempt that got no further than the earlier ones.

    The job may then fail for good, as after a bug in its first step, and a RECOVERING line would mislead.
    """
    reached = [attempt["completed_step"] or 0 for attempt in status["attempts"]]
    got_further = bool(reached) and reached[-1] > max(reached[:-1], default=0)
    undecided = incident["open"] and not incident["decision"]
    return status["state"] == JobState.RECOVERING and undecided and not got_further


def _awaits_source_line(status: StatusView, incident: IncidentSummary) -> bool:
    """Whether a hang or a disagreement may still get its source lines, which can come as late as its ranks' end."""
    undecided = incident["open"] and not incident["decision"]
    if incident["paths"]:  # the ranks have taken different paths through the script
        return status["state"] == JobState.RECOVERING and undecided
    is_hang = status["state"] == JobState.RECOVERING and incident["class"] == FaultClass.HANG
    return is_hang and undecided and not incident["where"]


def _starts_again(status: StatusView) -> bool:
    """Whether the job is starting a further attempt on the same nodes. A start on other nodes is always shown."""
    nodes = [attempt["nodes"] for attempt in status["attempts"]]
    has_no_step = status.get("reason_code") == ReasonCode.NO_STEP_SEEN
    starting = status["state"] in (JobState.SETUP, JobState.STARTING) or has_no_step
    return starting and len(nodes) > 1 and nodes[-1] == nodes[-2]
