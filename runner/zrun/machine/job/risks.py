"""Collects a job's resume risks, and ends the job on lost weights or, under `checkpoint.strict`, on any."""

from zrun.core.risks import DIFFERING_PART, WEIGHTS_NOT_RESTORED
from zrun.machine.events import RiskReported
from zrun.machine.job.commands import abort
from zrun.machine.job.context import EventContext
from zrun.machine.transitions import ACTIVE_STAGES
from zrun.wire.risks import should_add


def handle_risk(context: EventContext, event: RiskReported) -> None:
    """Do not rely on the rank's ResumeRiskError: a script can catch it, and at exit it changes nothing."""
    job, attempt = context.job, context.job.current
    if should_add(event.risk, job.resume_risks):
        job.resume_risks.append(event.risk)
    if attempt is None or attempt.number != event.attempt:
        return
    if part := DIFFERING_PART.get(event.risk.code):
        attempt.resume_checks[part] = False
    if job.stage not in ACTIVE_STAGES:
        return
    if context.spec.checkpoint.strict and attempt.fatal_risk is None:
        attempt.fatal_risk = event.risk
        abort(context, "a resume risk was reported and checkpoint.strict is set")
    elif event.risk.code == WEIGHTS_NOT_RESTORED and attempt.fatal_risk is None:
        attempt.fatal_risk = event.risk
        abort(context, "the resume did not restore the weights")
