"""Replaces the history that a replay has derived with the one that has happened.

The journal of an earlier release is replayed under today's rules. If they lead to another history than its run
directory has, the coordinator sends `FactsRestored` (migrations/replay.py). The job then moves to the stored state
without a transition, because the stage that it leaves is one that it never was in.
"""

from typing import Final

from msgspec import structs

from zrun.core.states import FaultClass, JobState
from zrun.decisions.events import FactsRestored, StoredAttempt, StoredIncident
from zrun.decisions.job.context import EventContext
from zrun.decisions.job.membership.silence import await_reports
from zrun.decisions.job.progress import record_step
from zrun.decisions.job.risks import record_consequences
from zrun.decisions.job.running import record_start
from zrun.decisions.job.state import AttemptRecord, BudgetUsage, CheckpointRecord, Incident, Job, Member, NodeAssignment
from zrun.decisions.transitions import PUBLIC_STATE, TRAINING, Stage

_STAGES: Final = {state: stage for stage, state in PUBLIC_STATE.items()} | {JobState.RECOVERING: Stage.RETRYING}


def restore_facts(context: EventContext, event: FactsRestored) -> None:
    job = context.job
    if job.has_ended:
        job.stage_missed_s = 0.0  # the time since a job's end counts only once it is resumed
    context.attribute_time(job.stage)
    job.stage = _STAGES[event.state]
    context.set_reason(event.reason, event.reason_code)
    job.timed_out = event.timed_out
    _cancel_decisions(job)

    job.resume = event.resume
    job.fresh = event.fresh
    job.rollback_step = event.rollback_step
    job.launched_after = event.launched_after
    job.checkpoints = [CheckpointRecord(**structs.asdict(saved)) for saved in event.checkpoints]
    if event.quarantined is not None:
        job.quarantined = list(event.quarantined)
        job.skipped_data = event.skipped_data | job.skipped_data

    if event.incidents is not None:
        job.incidents = _restore_incidents(job, event.incidents, context.now)
    elif job.open_incident is not None:
        job.open_incident.closed_at = context.now
    _restore_attempts(job, event.attempts)

    job.ended_at = None
    if job.has_ended:
        job.ended_at = job.latest_attempt.ended_at if job.latest_attempt is not None else context.now
    await_reports(context)


def _cancel_decisions(job: Job) -> None:
    """Drop what the replay has begun or counted."""
    job.timers.clear()
    job.pending_stop = None
    job.persisting = None
    job.snapshot_write = None
    job.gone_by = None
    job.gather_until = None
    job.spares = ()
    job.spent = BudgetUsage()
    for node in job.nodes.values():
        node.order = None


def _restore_incidents(job: Job, stored_incidents: list[StoredIncident], now: float) -> list[Incident]:
    replayed = {incident.number: incident for incident in job.incidents}
    incidents: list[Incident] = []
    for stored in stored_incidents:
        # A verdict leaves out the pauses of a healthy job, but they have their numbers.
        for number in range(len(incidents) + 1, stored.number):
            pause = replayed.get(number)
            if pause is None or not pause.was_healthy_pause:
                at = stored.opened_at
                pause = Incident(number, stored.attempt, FaultClass.HANG, at, "a pause", suspicion=True, closed_at=at)
            incidents.append(pause)
        incidents.append(_restore_incident(stored, replayed.get(stored.number), now))
    return incidents


def _restore_incident(stored: StoredIncident, replayed: Incident | None, now: float) -> Incident:
    """Return the stored incident, with the replay's evidence if that has found it too."""
    incident = Incident(stored.number, stored.attempt, stored.fault, stored.opened_at, stored.headline)
    if replayed is not None and replayed.attempt == stored.attempt:
        incident = replayed
    incident.fault = stored.fault
    incident.suspicion = stored.suspicion
    incident.closed_at = stored.closed_at

    # Closing an incident rewrites its files, so only a fault with its evidence stays open for the next attempt.
    if incident.open and (incident.suspicion or incident.verdict is None):
        incident.closed_at = now
    incident.stored_view = {} if incident.open else {**stored.view, "open": False}
    return incident


def _restore_attempts(job: Job, stored_attempts: list[StoredAttempt]) -> None:
    attempts = []
    for stored in stored_attempts:
        if stored is stored_attempts[-1] and job.stage in TRAINING:
            attempts.append(_build_attempt(job, stored))
            continue

        # The replay's record has more details, such as the exit of each rank. It is kept if it has ended alike.
        attempt = job.find_attempt(stored.number)
        if attempt is None or attempt.outcome is None or stored.outcome not in {None, attempt.outcome}:
            attempt = _build_attempt(job, stored)
            attempt.outcome = stored.outcome
            attempt.ended_at = stored.ended_at
            attempt.down = True
        if stored.view or (attempt.incident or 0) > len(job.incidents):
            attempt.incident = stored.incident
        attempt.stored_view = stored.view
        attempts.append(attempt)

    job.restarts = max(0, job.restarts + len(attempts) - len(job.attempts))
    job.attempts = attempts
    if job.latest_attempt is not None:
        job.latest_attempt.is_next_requested = job.stage is Stage.WAITING
        if job.rollback_step is None:
            job.best_step = max(job.best_step, job.latest_attempt.completed)


def _build_attempt(job: Job, stored: StoredAttempt) -> AttemptRecord:
    assignments = []
    for node_rank, node in enumerate(stored.nodes):
        member = job.nodes.setdefault(node.name, Member(node.name))
        assignments.append(
            NodeAssignment(node.name, node.boot, node_rank, member.address, member.peer_port, member.devices)
        )

    attempt = AttemptRecord(
        number=stored.number,
        assignments=tuple(assignments),
        cause="",
        ordered_at=stored.ordered_at,
        quarantined=tuple(job.quarantined),
        resume=job.resume,
        fresh=job.fresh,
        rollback_step=job.rollback_step,
        requested_attempt=min(stored.number, job.launched_after + 1),
        ranks={node.name: node.ranks for node in stored.nodes},
        protection=stored.protection,
    )
    if stored.start is not None:
        attempt.started_at = stored.ordered_at
        record_start(attempt, stored.start)
    record_step(attempt, stored.completed)
    for risk in stored.risks:
        record_consequences(job, attempt, risk)
    return attempt
