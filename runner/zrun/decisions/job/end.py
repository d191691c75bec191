"""Ends an attempt and moves on to a restart, a failure or the requested stop.

All nodes are told to stop their workers. The job proceeds only when each is idle or its lease has expired.

After every event, machine.py calls the function of the job's stage, which returns early until its condition holds:

    SETTLING             `advance_settling`   the evidence of a fault is being collected
    ENDING               `advance_ending`     the ranks are being killed; a restart decision follows
    STOPPING, RENEWING   `advance_stopping`   the ranks save and stop, for a requested stop or restart

`end_job_after_persisting` first has the job's newest snapshot written to disk. An incident's *verdict* is its root
cause, which `update_verdict` computes from the evidence so far.
"""

from zrun.core.diagnosis.risk_consequences import describe_risk
from zrun.core.diagnosis.risks import LAST_SAVE_FAILED, SPOILING_RESTART
from zrun.core.states import ReasonCode
from zrun.decisions.actions import RecordNodeFault
from zrun.decisions.advice.table import advise
from zrun.decisions.job.context import EventContext
from zrun.decisions.job.hung_restart import note_exits
from zrun.decisions.job.incidents.diagnosis import update_verdict
from zrun.decisions.job.incidents.evidence import SETTLE, is_evidence_complete
from zrun.decisions.job.membership.exclusion import exclude
from zrun.decisions.job.membership.node_faults import request_node_check, strike_nodes
from zrun.decisions.job.membership.nodes import all_down, describe_active_nodes, members, unhealthy_members
from zrun.decisions.job.membership.rank_move import check_failure_followed
from zrun.decisions.job.membership.silence import RECONNECT
from zrun.decisions.job.persist import end_job_after_persisting
from zrun.decisions.job.progress import record_progress
from zrun.decisions.job.recovery.bad_data import (
    clear_data_of_blame,
    count_batch_failure,
    lift_quarantine,
    quarantine_data,
)
from zrun.decisions.job.recovery.budgets import charge_restart_budgets
from zrun.decisions.job.recovery.decision import Decision
from zrun.decisions.job.recovery.faults import PATIENCE
from zrun.decisions.job.recovery.late_errors import find_unrepeated_incident
from zrun.decisions.job.recovery.option_tries import leading_incident
from zrun.decisions.job.recovery.restart_policy import decide
from zrun.decisions.job.recovery.retry_save import step_to_save
from zrun.decisions.job.recovery.save_wait import advise_grace
from zrun.decisions.job.recovery.saved_work import describe_final_save
from zrun.decisions.job.recovery.spoiled_training import find_unrecovered_incident
from zrun.decisions.job.relaunch import restart_for_launch
from zrun.decisions.job.running import succeed
from zrun.decisions.job.start import BACKOFF
from zrun.decisions.job.state import AttemptRecord, Conclusion, Incident, Job, Outcome
from zrun.decisions.transitions import Stage
from zrun.wire.risks import ResumeRisk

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
    attempt = job.latest_attempt
    incident = job.open_incident
    if attempt is None or incident is None:
        return

    active_nodes = describe_active_nodes(job)
    if active_nodes:
        awaited = "finish the script's cleanup" if attempt.blocks.in_block else "exit"
        context.set_reason(
            f"{incident.headline}; waiting for the workers on {', '.join(active_nodes)} to {awaited}",
            ReasonCode.AWAITING_CLEANUP if attempt.blocks.in_block else ReasonCode.AWAITING_EXITS,
        )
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
    attempt = job.latest_attempt
    request = job.pending_stop
    if attempt is None or request is None:
        return
    if not all_down(job):
        return

    note_exits(context)
    own_incident = _incident_of(job, attempt)
    # zrun itself has requested this stop, because a rank reported that a resume was or would be wrong.
    if (risk := attempt.fatal_risk) is not None:
        _close_attempt(context, attempt, "fault", own_incident)
        code = ReasonCode.LAST_SAVE_FAILED if risk.code == LAST_SAVE_FAILED else None
        conclusion = Conclusion(Stage.FAILED, _explain_fatal_risk(context, risk), reason_code=code)
        end_job_after_persisting(context, conclusion)
        return

    # The script has reached its end while SIGTERM was held back for its next save.
    may_succeed = request.hold_s and not attempt.has_lost_result
    if may_succeed and all(node.finished_unasked and node.attempt == attempt.number for node in members(job)):
        context.attribute_time(Stage.RUNNING)
        succeed(context, attempt)
        return

    outcome: Outcome = "preempted" if request.what == "preempt" else "stopped"
    if own_incident is not None and own_incident.ended_on_request and job.stage is Stage.RENEWING:
        _close_attempt(context, attempt, "fault", own_incident)
        context.cancel_timers(PATIENCE)
        own_incident.decision = "restarting on request, which uses no budget"
        context.update_incident(own_incident)
        context.transition(Stage.RETRYING, f"{own_incident.headline}: {own_incident.decision}")
        return
    _close_attempt(context, attempt, outcome, own_incident)

    stage = Stage.PREEMPTED if request.what == "preempt" else Stage.STOPPED
    remarks = _remarks_on_stop(job, own_incident)
    if not remarks and (advice := advise_grace(job, attempt)):
        remarks = (advice,)
    conclusion = Conclusion(stage, request.why, describe_final_save(job, attempt), remarks)

    # The ranks have stopped for a requested restart, so the job goes on.
    if job.stage is Stage.RENEWING:
        if own_incident is None:
            context.close_incident("restart requested")
        context.transition(Stage.RETRYING, conclusion.reason())
        return
    job.timed_out = request.timed_out
    end_job_after_persisting(context, conclusion, at_once=request.by_force)


def _explain_fatal_risk(context: EventContext, risk: ResumeRisk) -> str:
    if risk.code == LAST_SAVE_FAILED:
        return risk.what
    # The user needs to see the script's error, and not the restart that has only shown what it would do.
    if (incident := find_unrepeated_incident(context.job)) is not None:
        return f"{incident.headline}: not retried: {risk.what}"
    if risk.code in SPOILING_RESTART:
        incident = find_unrecovered_incident(context.job)
        return f"not resumed: {risk.what}" if incident is None else f"{incident.headline}: not retried: {risk.what}"
    why = "checkpoint.strict is set" if context.spec.checkpoint.strict else "a restart would find the same"
    return f"{describe_risk(risk.code, risk.what)}; not retried: {why}"


def _incident_of(job: Job, attempt: AttemptRecord) -> Incident | None:
    """Return the open incident, unless it is an earlier attempt's, or only a suspected hang."""
    incident = job.open_incident
    if incident is not None and incident.attempt == attempt.number and not incident.suspicion:
        return incident
    return None


def _remarks_on_stop(job: Job, own_incident: Incident | None) -> tuple[str, ...]:
    """Say what has gone wrong during a requested stop."""
    remarks = []
    silent_nodes = [node.name for node in members(job) if node.silent]
    if silent_nodes:
        remarks.append(f"{', '.join(silent_nodes)} did not answer, so its workers may still be alive")
    # Mention a fault, such as a crash during the save. An incident without a verdict is no fault: a node has announced
    # its departure, which is the request itself or a part of it.
    if own_incident is not None and own_incident.verdict is not None:
        remarks.append(f"meanwhile {own_incident.headline}")
    return tuple(remarks)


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
        # The headline was provisional, because other nodes might have reported the real cause. None has.
        if incident.awaits_cause and incident.verdict is not None:
            incident.set_headline(incident.verdict.headline)
            context.update_incident(incident)


def _apply_decision(context: EventContext, attempt: AttemptRecord, incident: Incident, decision: Decision) -> None:
    """Record a restart decision, apply it to the budgets, the data and the nodes, and then restart or fail."""
    if incident.verdict is None:
        return

    _explain_decision(context, incident, decision)
    _account_for_fault(context, attempt, incident, decision)
    _prepare_retry(context, attempt, incident, decision)
    context.record("decision", incident=incident.number, restart=decision.restart, reason=decision.reason)
    context.update_incident(incident)

    if not decision.restart:
        cause = leading_incident(context.job, incident)
        end_job_after_persisting(context, Conclusion(Stage.FAILED, f"{cause.headline}: {decision.reason}"))
        return
    if decision.backoff_s > 0:
        context.set_timer(BACKOFF, decision.backoff_s)
    context.transition(Stage.RETRYING, f"{incident.headline}: {decision.reason}")
    # This does nothing unless several nodes have hung without an explanation.
    request_node_check(context, attempt, incident)


def _explain_decision(context: EventContext, incident: Incident, decision: Decision) -> None:
    """Put the decision's reason into the incident, with advice for the user."""
    job = context.job
    incident.decision = decision.reason
    incident.hint = decision.hint
    incident.suspect_data = decision.suspect_data
    incident.waited = decision.is_outage_retry
    incident.first_incident = decision.first_incident
    # The error has turned out to be a bug, which first showed in that earlier incident.
    if decision.first_incident is not None:
        clear_data_of_blame(context, job.incidents[decision.first_incident - 1])
    # A job that fails gets general advice, if the decision has none or zrun only observes.
    if not decision.restart and (not decision.hint or context.spec.observe):
        incident.hint = advise(job, incident, recurs=decision.is_expected_to_recur) or decision.hint
    elif decision.suspect_data:  # the cause may as well be the code, or a batch size that is too large
        advice = advise(job, incident, recurs=True) or "fix the cause, and resume without that setting"
        incident.hint = f"{decision.hint}; otherwise {advice}"


def _account_for_fault(context: EventContext, attempt: AttemptRecord, incident: Incident, decision: Decision) -> None:
    """Count the fault in `job.spent`, which has the used restart budgets and the past failures."""
    job = context.job
    verdict = incident.verdict
    assert verdict is not None

    count_batch_failure(context, attempt, incident)
    # If ranks were moved off a suspect node and have failed in the same way, that node is taken back.
    check_failure_followed(context, verdict)
    if decision.restart:
        # After an exception, the retry saves just before the step that has failed. This must be chosen before
        # `charge_restart_budgets` replaces the last failure's signature.
        job.spent.save_at = step_to_save(job, incident)
    charge_restart_budgets(job, attempt, verdict, decision)


def _prepare_retry(context: EventContext, attempt: AttemptRecord, incident: Incident, decision: Decision) -> None:
    """Change the nodes and the data of later attempts. Most decisions ask for none of this."""
    job = context.job
    verdict = incident.verdict
    assert verdict is not None

    for node in decision.nodes_to_exclude:
        exclude(context, node, f"incident {incident.number} ({incident.fault})")

    lift_quarantine(context, decision.data_to_unquarantine)
    if decision.data_to_quarantine and verdict.failure is not None:
        quarantine_data(context, attempt, incident, decision.data_to_quarantine)

    # In this range of steps, the retry waits for the GPU, so that a device error shows in the step that causes it.
    if decision.sync_steps is not None:
        context.record("steps-synchronized", first=decision.sync_steps[0], last=decision.sync_steps[1])
    # These nodes were new to the job, and could not start it.
    for node in decision.nodes_unable_to_start:
        job.nodes[node].unfit = incident.headline
        context.actions.append(RecordNodeFault(node, incident.headline, context.number))
