"""Asks the restart policy what it would decide if a stall ended the attempt. Only messages depend on the answer."""

from dataclasses import replace

from zrun.core.states import FaultClass
from zrun.decisions.events import Suspected
from zrun.decisions.job.incidents.diagnosis import current_incident
from zrun.decisions.job.recovery.restart_policy import decide
from zrun.decisions.job.state import Incident, Job
from zrun.decisions.root_cause.disagreement import KINDS_WITH_PATHS
from zrun.decisions.root_cause.verdict import hang_verdict


def will_restart(job: Job, event: Suspected, now: float) -> bool:
    """Return whether a restart follows if this stall ends the attempt. False also stands for "not known yet"."""
    attempt = job.latest_attempt
    if attempt is None or _depends_on_final_evidence(job, event):
        return False

    earlier = job.incidents[:-1] if current_incident(job) is not None else job.incidents
    verdict = hang_verdict(event, [])
    incident = Incident(
        len(earlier) + 1, attempt.number, verdict.fault, now, verdict.headline, suspected=event, verdict=verdict
    )
    ended = replace(attempt, outcome="fault", ended_at=now, down=True, incident=incident.number)
    then = replace(job, attempts=[*job.attempts[:-1], ended], incidents=[*earlier, incident])
    return decide(then, ended, incident).restart


def _depends_on_final_evidence(job: Job, event: Suspected) -> bool:
    """Whether the decision needs what the ranks report only as they are ended: their lines, batches and output."""
    rules = job.spec.restart.rules if job.spec is not None else ()
    if event.kind in KINDS_WITH_PATHS or event.kind == "deadlock":  # once proved, that shows different paths too
        return True
    if any(rule.do == "fail" and rule.fault is None for rule in rules):
        return True
    return any(_may_be_same_hang(incident, event) for incident in job.incidents if not incident.suspicion)


def _may_be_same_hang(incident: Incident, event: Suspected) -> bool:
    if incident.fault not in {FaultClass.HANG, FaultClass.POISON} or (earlier := incident.suspected) is None:
        return False
    has_other_line = bool(earlier.where and event.where) and earlier.where != event.where
    return earlier.step == event.step or not has_other_line
