"""Derives notifications from a job's state: hangs, findings, restarts and the final result.

Each call returns all notifications so far. Their keys are stable across journal replays, so the notifier can skip those
that it has sent.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any, Final

from zrun.core.diagnosis.risks import FILES_EDITED
from zrun.core.states import FaultClass
from zrun.core.strings.formatting import truncate
from zrun.decisions.job.state import AttemptRecord, FindingRecord, Incident, Job
from zrun.decisions.transitions import Stage
from zrun.decisions.views.account import describe_skipped, itemize_cost, state_cause, without_cause
from zrun.decisions.views.attempt_time import NO_PAUSES, Pauses
from zrun.decisions.views.cost import incident_cost
from zrun.decisions.views.findings import EDIT_UNDONE
from zrun.decisions.views.incidents import incident_summary
from zrun.decisions.views.losses import bad_losses_view
from zrun.decisions.views.next_step import fatal_incident, next_step

SUSPICION_S: Final = 30.0
"""How long an unproven hang must last before it is reported. Most pauses end by themselves."""
EVIDENCE_S: Final = 10.0
"""How long the report of a hang waits for the source line, which arrives as the attempt ends."""
LONGEST: Final = 1500
"""Maximum length of a notification. The incident has the full text."""


@dataclass(frozen=True, slots=True)
class Notification:
    """A notification. `on` is its category in `notify.on`, such as "hang". `facts` are shown with the text."""

    key: str
    on: str
    text: str
    facts: dict[str, Any] = field(default_factory=dict)


def list_notifications(job: Job, now: float, pauses: Pauses = NO_PAUSES) -> Iterator[Notification]:
    """Yield notifications in chronological order. `now` is on the clock of the job's state machine."""
    timeline: list[tuple[float, Notification]] = []
    for incident in job.incidents:
        timeline += _hang_notifications(job, incident, now)
    for loss in bad_losses_view(job):
        facts = {key: value for key, value in loss.items() if key not in {"text", "at_s"} and value is not None}
        key = f"bad-loss-{loss['attempt']}-{loss['step']}"
        timeline.append((loss["at_s"], Notification(key, "bad_loss", f"{job.job}: {loss['text']}", facts)))
    for record in job.findings.values():
        timeline.append((record.at, _finding_notification(job, record)))
        if record.over and record.finding.code == FILES_EDITED:
            text = f"{job.job}: {EDIT_UNDONE}"
            timeline.append((record.at, Notification(f"finding-{record.finding.key}-over", "edited", text)))
    for previous, attempt in pairwise(job.attempts):
        if attempt.started_at is not None and not _awaits_first_step(job, attempt):
            timeline.append((attempt.started_at, _restart_notification(job, previous, attempt, pauses)))
    if job.has_ended and job.ended_at is not None:
        timeline.append((job.ended_at, _end_notification(job, job.ended_at)))

    yield from (message for _, message in sorted(timeline, key=lambda entry: entry[0]))


def _hang_notifications(job: Job, incident: Incident, now: float) -> Iterator[tuple[float, Notification]]:
    """Report a proven or long-suspected hang, and the resolution of a reported suspicion."""
    if incident.fault is not FaultClass.HANG:
        return
    until = incident.closed_at if incident.closed_at is not None else now
    if incident.suspicion and until - incident.opened_at < SUSPICION_S:
        return
    is_being_ended = incident is job.open_incident and job.stage in {Stage.SETTLING, Stage.ENDING}
    # Wait for the source line, up to EVIDENCE_S after zrun began to end the attempt (at `opened_at + stood_s`).
    if is_being_ended and now - incident.opened_at - incident.stood_s < EVIDENCE_S:
        return

    word = "may be hung" if incident.suspicion else "is hung"
    view = incident_summary(job, incident)
    facts = {"attempt": incident.attempt, "incident": incident.number}
    details = {label: text for label, text in (("at", view["position"]), ("waiting", view["waiting"])) if text}
    text = f"{job.job} {word}: {state_cause(view)}"
    yield incident.opened_at, Notification(f"hang-{incident.number}", "hang", _fit_length(text), facts | details)
    if incident.suspicion and incident.closed_at is not None:
        text = f"{job.job}: {incident.resolution}"
        yield incident.closed_at, Notification(f"hang-{incident.number}-over", "hang", _fit_length(text), facts)


def _finding_notification(job: Job, record: FindingRecord) -> Notification:
    """Report a finding. The key omits the attempt, so one that outlasts a restart is sent only once."""
    finding = record.finding
    facts = {"attempt": record.attempt, "code": finding.code, "next": finding.hint or None}
    return Notification(
        f"finding-{finding.key}", finding.topic, _fit_length(f"{job.job}: {finding.text}"), _without_none(facts)
    )


def _awaits_first_step(job: Job, attempt: AttemptRecord) -> bool:
    """Return whether the restart's notification should wait for the attempt's first step.

    An attempt that is still loading already counts as started. If the job has made steps before, one will follow.
    """
    return not attempt.first_step and attempt.ended_at is None and job.best_step > 0


def _restart_notification(job: Job, previous: AttemptRecord, attempt: AttemptRecord, pauses: Pauses) -> Notification:
    """Report a restart once training has resumed, so that the fault's cost is known."""
    step = attempt.resumed_step
    if step is None:
        origin = ""
    elif step:
        origin = f" at step {step}"
    else:
        origin = " from the beginning"

    why = f" ({attempt.cause or 'launched again'})"
    facts = dict[str, Any](attempt=attempt.number, step=step)
    if previous_faults := [
        other for other in job.incidents if other.attempt == previous.number and not other.suspicion
    ]:
        incident = previous_faults[-1]
        view = incident_summary(job, incident)
        why = f" after {'a hang: ' if incident.fault is FaultClass.HANG else ''}{state_cause(view)}"
        recovered_s = incident.recovered_s
        facts |= {"recovered_s": recovered_s and round(recovered_s, 1), "steps_lost": incident.steps_lost}
        facts["at"] = view["position"] or None
        facts["cost"] = itemize_cost(incident_cost(job, incident, pauses)) or None

    skipped = "".join(
        f"; {describe_skipped(entry)}" for entry in attempt.quarantined if entry not in previous.quarantined
    )
    text = _fit_length(f"{job.job} restarted{origin}{why}", skipped)
    return Notification(f"restarted-{attempt.number}", "restarted", text, _without_none(facts))


def _end_notification(job: Job, ended_at: float) -> Notification:
    """Report the result. The key includes the time, because a resumed job ends again."""
    category = job.state.value.lower()
    text = _fit_length(f"{job.job} {job.state}: {job.reason}")
    facts: dict[str, Any] = {"attempt": job.attempt, "step": job.best_step or None}
    if (number := fatal_incident(job)) is not None:
        incident = incident_summary(job, job.incidents[number - 1])
        # The job's reason repeats the headline. They are split so that a long headline cannot push out the decision.
        decision = without_cause(job.reason, incident["headline"])
        text = _fit_length(f"{job.job} {job.state}: {state_cause(incident)}", f": {decision}" if decision else "")
        facts |= {"where": incident["where"], "at": incident["position"] or None, "next": next_step(job)}

    facts["bad_loss"] = bad_losses_view(job)[-1]["text"] if job.bad_losses else None
    facts["skipped_batches"] = ", ".join(job.quarantined) or None
    return Notification(f"{category}-{ended_at:.3f}", category, text, _without_none(facts))


def _without_none(facts: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in facts.items() if value is not None}


def _fit_length(text: str, ending: str = "") -> str:
    """Return `text + ending`, cut to LONGEST characters. The ending keeps up to half of that length."""
    ending = truncate(ending, LONGEST // 2)
    return truncate(text, LONGEST - len(ending)) + ending
