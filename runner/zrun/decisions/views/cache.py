"""Caches the views of attempts and incidents that can no longer change.

A job with hundreds of restarts is viewed many times a second, but only its latest two attempts can still change.
"""

from collections.abc import Mapping
from typing import cast

from zrun.core.states import FaultClass
from zrun.decisions.job.recovery.fatal_risks import STOPS_AT
from zrun.decisions.job.recovery.saved_work import has_lost_work
from zrun.decisions.job.recovery.script_saves import has_resumed_at_unknown_step
from zrun.decisions.job.state import AttemptRecord, Incident, Job
from zrun.decisions.views.attempt_time import NO_PAUSES, Pauses
from zrun.decisions.views.incidents import WallClock, incident_summary, with_stored_values
from zrun.decisions.views.rank_exits import rank_exits_view
from zrun.decisions.views.schema import AttemptStatus, AttemptSummary, IncidentSummary, ResumedFrom, SkippedCheckpoint


class ViewCache:
    """The cached views of one job, by the number of the attempt or incident.

    All callers get the same dictionaries, and must not change them. Only the coordinator corrects the timestamp `at`
    in place, which is harmless because it writes the same value each time.
    """

    def __init__(self) -> None:
        self._attempts: dict[int, AttemptStatus] = {}
        self._incidents: dict[int, IncidentSummary] = {}

    def incidents(self, job: Job, wall_clock: WallClock, pauses: Pauses = NO_PAUSES) -> list[IncidentSummary]:
        listed = [incident for incident in job.incidents if not incident.was_healthy_pause]
        return [
            self._incidents.get(incident.number) or self._incident(job, incident, wall_clock, pauses)
            for incident in listed
        ]

    def attempts(self, job: Job, now: float | None, wall_clock: WallClock) -> list[AttemptStatus]:
        # The newest incident of each attempt is the one that ended it.
        ending_incidents = {incident.attempt: incident for incident in job.incidents if not incident.suspicion}
        return [
            self._attempts.get(attempt.number) or self._attempt(job, attempt, ending_incidents, now, wall_clock)
            for attempt in job.attempts
        ]

    def _incident(self, job: Job, incident: Incident, wall_clock: WallClock, pauses: Pauses) -> IncidentSummary:
        """Build an incident's view, and cache it if it can no longer change."""
        view = incident_summary(job, incident, wall_clock, pauses)
        if _is_final(job, incident.attempt):
            self._incidents[incident.number] = view
        return view

    def _attempt(
        self,
        job: Job,
        attempt: AttemptRecord,
        ending_incidents: Mapping[int, Incident],
        now: float | None,
        wall_clock: WallClock,
    ) -> AttemptStatus:
        view: AttemptStatus = {
            **attempt_summary(job, attempt, now, wall_clock),
            "ends": attempt.stored_view.get("ends") or rank_exits_view(attempt, ending_incidents.get(attempt.number)),
        }
        if _is_final(job, attempt.number):
            self._attempts[attempt.number] = view
        return view


def _is_final(job: Job, attempt: int) -> bool:
    """Return whether an attempt is final. The previous attempt's cost is known only once the latest makes steps."""
    return attempt <= job.attempt - 2


def attempt_summary(job: Job, attempt: AttemptRecord, now: float | None, wall_clock: WallClock) -> AttemptSummary:
    """Summarize an attempt, without its rank exits."""
    end = attempt.ended_at if attempt.ended_at is not None else now
    resumed = _resumed(attempt)
    # In a refusal, zrun has ended the attempt on purpose, so that the next one resumes in another way.
    is_refused = attempt.incident is not None and job.incidents[attempt.incident - 1].fault is FaultClass.REFUSAL

    view: AttemptSummary = {
        "attempt": attempt.number,
        "outcome": "refused" if is_refused else attempt.outcome,
        "first_step": attempt.first_step,
        "last_step": max(attempt.last_step or 0, attempt.completed) or None,
        "completed_step": attempt.highest_completed_step or None,
        "end_unseen": attempt.end_unseen,
        "watched": attempt.were_steps_observable,
        "started_over": attempt.started_over,
        "lost_work": has_lost_work(job, attempt),
        "resumed_from": resumed,
        "resumed_step": resumed["step"] if resumed else attempt.resumed_step,
        "resumed_at_unknown_step": has_resumed_at_unknown_step(attempt),
        "resume_verified": attempt.resume_verified,
        "resume_checks": dict(attempt.resume_checks) if attempt.resumed_step else {},
        "global_batches": list(attempt.protection.global_batches) if attempt.protection is not None else [],
        "cause": f"incident {attempt.incident}" if attempt.incident is not None else None,
        "began_because": attempt.cause or None,
        "skipped": cast("list[SkippedCheckpoint]", list(attempt.skipped)),
        "nodes": list(attempt.nodes),
        "ordered_at_s": round(attempt.ordered_at, 3),
        "started_at_s": None if attempt.started_at is None else round(attempt.started_at, 3),
        "ended_at_s": None if attempt.ended_at is None else round(attempt.ended_at, 3),
        "duration_s": None if end is None else round(end - attempt.ordered_at, 3),
        "at": wall_clock(attempt.ordered_at),
        "quarantined": list(attempt.quarantined),
    }
    if attempt.fatal_risk is not None and attempt.fatal_risk.code in STOPS_AT and attempt.outcome == "fault":
        view["refused_for"] = attempt.fatal_risk.code
    return with_stored_values(view, attempt.stored_view)


def _resumed(attempt: AttemptRecord) -> ResumedFrom | None:
    """Return the step and the tier (disk, memory or peer) from which the attempt has resumed, if it has."""
    # The attempt has taken no step, so only a node's report of the restore is known.
    if attempt.resumed_step is None and attempt.restored is not None:
        step, tier = attempt.restored
        return {"tier": tier or "disk", "step": step}
    # There was no resume, or its source is unknown: neither a checkpoint's path nor a tier was reported.
    if attempt.resumed_step is None or (attempt.resumed_from is None and attempt.resumed_tier is None):
        return None
    return {"tier": attempt.resumed_tier or "disk", "step": attempt.resumed_step}
