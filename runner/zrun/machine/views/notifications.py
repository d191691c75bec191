"""Derives notifications from a job's state: hangs, restarts and the final result.

Each call returns all notifications so far. Their keys are stable across journal replays, so the notifier can skip those
that it has sent.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, Final

from zrun.core.states import FaultClass
from zrun.machine.job.state import AttemptRecord, Incident, Job
from zrun.machine.views.losses import bad_losses_view

SUSPICION_S: Final = 30.0
"""How long an unproven hang must last before it is reported. Most pauses end by themselves."""
LONGEST: Final = 1500
"""Maximum length of a notification. The incident has the full text."""


@dataclass(frozen=True, slots=True)
class Notification:
    """A notification. `on` is its category in `notify.on`; `facts` are structured fields shown with the text."""

    key: str
    on: str
    text: str
    facts: dict[str, Any] = field(default_factory=dict)


def list_notifications(job: Job, now: float) -> Iterator[Notification]:
    """Yield notifications in chronological order. `now` is machine time."""
    found: list[tuple[float, Notification]] = []
    for incident in job.incidents:
        found += _hang(job, incident, now)
    for attempt in job.attempts[1:]:
        if attempt.started_at is not None:
            found.append((attempt.started_at, _restarted(job, attempt)))
    for loss in bad_losses_view(job):
        facts = {key: value for key, value in loss.items() if key not in {"text", "at_s"} and value is not None}
        key = f"bad-loss-{loss['attempt']}-{loss['step']}"
        found.append((loss["at_s"], Notification(key, "bad_loss", f"{job.job}: {loss['text']}", facts)))
    if job.over and job.ended_at is not None:
        found.append((job.ended_at, _end(job, job.ended_at)))
    yield from (message for _, message in sorted(found, key=lambda one: one[0]))


def _hang(job: Job, incident: Incident, now: float) -> Iterator[tuple[float, Notification]]:
    """Report a proven or long-suspected hang, and the resolution of a reported suspicion."""
    if incident.fault is not FaultClass.HANG:
        return
    until = incident.closed_at if incident.closed_at is not None else now
    if incident.suspicion and until - incident.opened_at < SUSPICION_S:
        return
    word = "may be hung" if incident.suspicion else "is hung"
    facts = {"attempt": incident.attempt, "incident": incident.number}
    text = f"{job.job} {word}: {incident.headline}"
    yield incident.opened_at, Notification(f"hang-{incident.number}", "hang", _cut(text), facts)
    if incident.suspicion and incident.closed_at is not None:
        text = f"{job.job}: {incident.resolution}"
        yield incident.closed_at, Notification(f"hang-{incident.number}-over", "hang", _cut(text), facts)


def _restarted(job: Job, attempt: AttemptRecord) -> Notification:
    """Report a restart once training has resumed, so that the fault's cost is known."""
    before = [one for one in job.incidents if one.attempt == attempt.number - 1 and not one.suspicion]
    why = f" after {before[-1].headline}" if before else f" ({attempt.cause or 'launched again'})"
    at = f"at step {attempt.resumed_step}" if attempt.resumed_step else "from the beginning"
    facts: dict[str, Any] = {"attempt": attempt.number, "step": attempt.resumed_step or 0}
    if before and before[-1].recovered_s is not None:
        facts |= {"recovered_s": round(before[-1].recovered_s, 1), "steps_lost": before[-1].steps_lost}
    return Notification(f"restarted-{attempt.number}", "restarted", _cut(f"{job.job} restarted {at}{why}"), facts)


def _end(job: Job, ended_at: float) -> Notification:
    """Report the result. The key includes the time, because a resumed job ends again."""
    word = job.state.value.lower()
    facts = {"attempt": job.attempt, "step": job.best_step}
    return Notification(f"{word}-{ended_at:.3f}", word, _cut(f"{job.job} {job.state}: {job.reason}"), facts)


def _cut(text: str) -> str:
    return text if len(text) <= LONGEST else f"{text[: LONGEST - 1]}…"
