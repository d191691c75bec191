"""Ends an attempt and moves on to a restart, a failure or the requested stop.

All nodes are told to stop their workers. The job proceeds only when each is idle or its lease has expired.

After every event, machine.py calls the function of the job's stage, which returns early until its condition holds:

    SETTLING             `advance_settling`   the evidence of a fault is being collected
    ENDING               `advance_ending`     the ranks are being killed; a restart decision follows
    STOPPING, RENEWING   `advance_stopping`   the ranks save and stop, for a requested stop or restart

`conclude` ends the job, after its newest snapshot has been written to disk. An incident's *verdict* is its root cause,
which `update_verdict` computes from the evidence so far. `job.spent` has the used restart budgets and past failures.
"""

from zrun.core.diagnosis.failure import Failure
from zrun.core.states import FaultClass
from zrun.decisions.actions import RecordNodeFault
from zrun.decisions.advice.table import advise
from zrun.decisions.job.context import EventContext
from zrun.decisions.job.membership.exclusion import exclude
from zrun.decisions.job.membership.node_faults import request_node_check, strike_nodes
from zrun.decisions.job.membership.nodes import all_down, describe_active_nodes, members, unhealthy_members
from zrun.decisions.job.membership.rank_move import check_failure_followed
from zrun.decisions.job.membership.silence import RECONNECT
from zrun.decisions.job.persist import conclude
from zrun.decisions.job.progress import record_progress
from zrun.decisions.job.recovery.batch_quarantine import (
    describe_effect,
    failed_in_step,
    frame_of,
    step_before_lifted,
    step_to_pass,
    strike_key,
)
from zrun.decisions.job.recovery.faults import PEER_LOST, SETTLE, is_evidence_complete, update_verdict
from zrun.decisions.job.recovery.outages import may_blame_data
from zrun.decisions.job.recovery.restart_policy import Decision, charge, decide
from zrun.decisions.job.recovery.resume_point import describe_final_save
from zrun.decisions.job.recovery.retry_save import step_to_save
from zrun.decisions.job.relaunch import restart_for_launch
from zrun.decisions.job.start import BACKOFF
from zrun.decisions.job.state import AttemptRecord, Conclusion, Incident, Outcome
from zrun.decisions.policy import Policy
from zrun.decisions.transitions import Stage

STOP = "stop"
"""The timer after which ranks that were asked to stop are killed."""


def advance_settling(context: EventContext) -> None:
    """Move from SETTLING to ENDING once the evidence is complete."""
    if not is_evidence_complete(context):
        return
    update_verdict(context)
    context.cancel_timers(SETTLE)
    incident = context.job.open_incident
    context.transition(Stage.ENDING, incident.headline if incident is not None else context.job.reason)


def advance_ending(context: EventContext) -> None:
    """Move from ENDING to RETRYING or FAILED once all workers have exited."""
    job = context.job
    attempt = job.current
    incident = job.open_incident
    if attempt is None or incident is None:
        return

    active_nodes = describe_active_nodes(job)
    if active_nodes:
        context.set_reason(f"{incident.headline}; waiting for the workers on {', '.join(active_nodes)} to exit")
        return

    if unhealthy_members(job):  # a health report may have arrived after the last failure
        update_verdict(context)
    _close_attempt(context, attempt, "fault", incident)
    if incident.verdict is None:  # the restart decision needs one
        update_verdict(context)
    # If the user has launched the job again since the fault, it restarts at once, whatever was decided.
    decision = restart_for_launch(job, attempt, decide(job, attempt, incident))
    _apply_decision(context, attempt, incident, decision)


def advance_stopping(context: EventContext) -> None:
    """Once all workers have exited, move from STOPPING to a final stage or from RENEWING to RETRYING."""
    job = context.job
    attempt = job.current
    request = job.pending_stop
    if attempt is None or request is None:
        return
    if not all_down(job):
        return

    # The open incident may be an earlier attempt's, or only a suspected hang. Neither has ended this attempt.
    incident = job.open_incident
    own_incident = None
    if incident is not None and incident.attempt == attempt.number and not incident.suspicion:
        own_incident = incident
    # zrun itself has requested this stop, because a rank reported that a resume was or would be wrong.
    if (risk := attempt.fatal_risk) is not None:
        _close_attempt(context, attempt, "fault", own_incident)
        why = "checkpoint.strict is set" if context.spec.checkpoint.strict else "a restart would find the same"
        conclude(context, Conclusion(Stage.FAILED, f"resume risk [{risk.code}]: {risk.what}; not retried: {why}"))
        return

    outcome: Outcome = "preempted" if request.what == "preempt" else "stopped"
    _close_attempt(context, attempt, outcome, own_incident)

    remarks = []
    silent_nodes = [node.name for node in members(job) if node.silent]
    if silent_nodes:
        remarks.append(f"{', '.join(silent_nodes)} did not answer, so its workers may still be alive")
    # An incident without a verdict is a node's announced departure, which is the request or part of it.
    if own_incident is not None and own_incident.verdict is not None:
        remarks.append(f"meanwhile {own_incident.headline}")
    stage = Stage.PREEMPTED if request.what == "preempt" else Stage.STOPPED
    conclusion = Conclusion(stage, request.why, describe_final_save(job, attempt), tuple(remarks))

    if job.stage is Stage.RENEWING:
        if own_incident is None:
            context.close_incident("restart requested")
        context.transition(Stage.RETRYING, conclusion.reason())
        return
    job.timed_out = request.timed_out
    conclude(context, conclusion, at_once=request.by_force)


def _close_attempt(context: EventContext, attempt: AttemptRecord, outcome: Outcome, incident: Incident | None) -> None:
    """Record the attempt's end and its progress, and count its incident against the nodes that caused it."""
    attempt.outcome = outcome
    attempt.ended_at = context.now
    attempt.down = True
    attempt.incident = incident.number if incident is not None else None
    context.cancel_timers(RECONNECT, SETTLE, STOP)
    record_progress(context, attempt.completed)
    context.record("attempt-over", attempt=attempt.number, outcome=outcome, last_step=attempt.last_step)
    if incident is not None:
        strike_nodes(context, incident)
        # PEER_LOST is a provisional headline, shown while other nodes may still report the real cause. None has.
        if incident.headline == PEER_LOST and incident.verdict is not None:
            incident.headline = incident.verdict.headline
            context.update_incident(incident)


def _apply_decision(context: EventContext, attempt: AttemptRecord, incident: Incident, decision: Decision) -> None:
    """Record a restart decision, apply it to the budgets, the data and the nodes, and then restart or fail."""
    job = context.job
    verdict = incident.verdict
    if verdict is None:
        return

    incident.decision = decision.reason
    incident.hint = decision.hint
    incident.waited = decision.waits
    incident.first_incident = decision.first_incident
    # The error has turned out to be a bug, which first showed in that earlier incident.
    if decision.first_incident is not None:
        _clear_data_of_blame(context, job.incidents[decision.first_incident - 1])
    if not decision.restart and (not decision.hint or context.spec.observe):
        incident.hint = advise(job, incident, recurs=decision.recurs) or decision.hint

    _count_batch_failure(context, attempt, incident)
    # If ranks were moved off a suspect node and have failed in the same way, that node is taken back.
    check_failure_followed(context, verdict)
    if decision.restart:
        # After an exception, the retry saves just before the step that has failed.
        job.spent.save_at = step_to_save(job, incident)  # before `charge` replaces the last failure's signature
    charge(job, attempt, verdict, decision)
    for node in decision.exclude:
        exclude(context, node, f"incident {incident.number} ({incident.fault})")

    _lift_quarantine(context, decision.lift)
    if decision.quarantine and verdict.failure is not None:
        _quarantine_data(context, attempt, incident, decision.quarantine)

    # In this range of steps, the retry waits for the GPU, so that a device error shows in the step that causes it.
    if decision.sync_steps is not None:
        context.record("steps-synchronized", first=decision.sync_steps[0], last=decision.sync_steps[1])
    # These nodes were new to the job, and could not start it.
    for node in decision.unfit:
        job.nodes[node].unfit = incident.headline
        context.actions.append(RecordNodeFault(node, incident.headline, context.number))

    context.record("decision", incident=incident.number, restart=decision.restart, reason=decision.reason)
    context.update_incident(incident)

    if not decision.restart:
        conclude(context, Conclusion(Stage.FAILED, f"{incident.headline}: {decision.reason}"))
        return
    if decision.backoff_s > 0:
        context.set_timer(BACKOFF, decision.backoff_s)
    context.transition(Stage.RETRYING, f"{incident.headline}: {decision.reason}")
    # This does nothing unless several nodes have hung without an explanation.
    request_node_check(context, attempt, incident)


def _lift_quarantine(context: EventContext, batches: tuple[str, ...]) -> None:
    """Take back batches that were left out as bad data, because the error has come again without them."""
    job = context.job
    # If a framework has skipped step 50 in vain, the resume goes back to step 49, so that it trains on that data.
    job.step_before_lifted = step_before_lifted(job, batches)
    for batch in batches:
        job.quarantined.remove(batch)
        job.quarantine_lifted.append(batch)
        context.record("quarantine-lifted", batch=batch)


def _quarantine_data(
    context: EventContext, attempt: AttemptRecord, incident: Incident, entries: tuple[str, ...]
) -> None:
    """Leave these batches or samples out of later attempts, and classify the fault as POISON, which means bad data."""
    job = context.job
    assert incident.verdict is not None
    failure = incident.verdict.failure
    assert failure is not None

    # A batch that runs out of memory is too large, not bad. Before V3, it counted as poison too.
    if incident.fault is not FaultClass.OOM or job.policy < Policy.V3:
        incident.fault = FaultClass.POISON
    job.quarantined += entries
    # The skip has not helped if an error with this signature comes again before this step is completed.
    job.spent.poison_frame = frame_of(job, failure)
    job.spent.poison_step = step_to_pass(job, failure, entries)
    job.spent.poison_attempt = attempt.number

    for entry in entries:
        if description := _describe_skip(entry, failure):
            job.skipped_data[entry] = description
        context.record("quarantined", batch=entry, rank=incident.verdict.rank)


def _describe_skip(entry: str, failure: Failure) -> str:
    """Name the samples of a step or batch that is left out, if they are known."""
    cause = f"in which rank {failure.rank} {describe_effect(failure)}"
    if failure.step_data is not None:  # Trainer or Lightning, which skips a whole step
        return f"step {failure.step}, {cause} on {failure.step_data}"
    if failure.data is not None and entry == failure.batch:
        return f"batch {entry} at step {failure.step}, {cause} on {failure.data['samples']}"
    return ""


def _clear_data_of_blame(context: EventContext, first: Incident) -> None:
    """Reclassify the incidents of an error that was taken for bad data, and has turned out to be a bug."""
    for incident in context.job.incidents[first.number - 1 :]:
        verdict = incident.verdict
        # `same_as` is the error's signature. The verdict still has the class from before the data was blamed.
        if (
            incident.fault is FaultClass.POISON
            and verdict
            and first.verdict
            and verdict.same_as == first.verdict.same_as
        ):
            incident.fault = verdict.fault
            context.update_incident(incident)


def _count_batch_failure(context: EventContext, attempt: AttemptRecord, incident: Incident) -> None:
    """Count a strike against the batch on which the attempt has failed, if that batch can be the cause.

    A batch with enough strikes is left out of later attempts.
    """
    failure = incident.verdict.failure if incident.verdict is not None else None
    if (
        failure is not None
        and incident.fault not in {FaultClass.HARDWARE, FaultClass.REFUSAL}
        and may_blame_data(incident, failure)
        and failed_in_step(context.job, attempt, failure)
    ):
        key = strike_key(context.job, failure)
        strikes = context.job.spent.batch_strikes
        strikes[key] = strikes.get(key, 0) + 1
