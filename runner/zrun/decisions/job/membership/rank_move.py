"""Moves ranks whose failure repeats on one node, to learn whether the node is the cause.

If the failure follows the ranks, the node is taken back and the data or code is blamed as usual. If the job gets past
the step that failed twice, the fault was the node's.

For example, two attempts crash on node a at step 50, with the same signature (`same_as`). suspect_nodes.py gets a move
from `propose_move`, which is kept in `job.spent.move`, and the third attempt uses node b instead. If that fails in the
same way, `check_failure_followed` takes node a back. If it completes step 50, `check_failure_stayed` gives node a a
*strike*, which counts toward its quarantine.
"""

from typing import Final

from zrun.core.states import FaultClass
from zrun.decisions.actions import StrikeNode
from zrun.decisions.job.context import EventContext
from zrun.decisions.job.membership.exclusion import readmit
from zrun.decisions.job.state import Incident, Job, RankMove
from zrun.decisions.root_cause.growth import growth_of
from zrun.decisions.root_cause.hardware import is_hardware_symptom, names_culprit
from zrun.decisions.root_cause.signature import EXTERNAL_SIGNALS
from zrun.decisions.root_cause.verdict import Verdict

_MAY_BE_LOCAL: Final = {FaultClass.CRASH, FaultClass.HANG, FaultClass.OOM, FaultClass.DISK, FaultClass.OUTAGE}
"""The classes of fault that a single bad node can cause."""


def propose_move(job: Job, incident: Incident) -> RankMove | None:
    """Return a move if the current attempt's incident repeats the previous attempt's on the same node."""
    if incident.attempt != job.attempt:
        return None
    attempts_since_launch = job.attempt - job.launched_after
    if attempts_since_launch < 2:
        return None  # a failure from before the user's latest launch or resume does not count

    previous_attempt, attempt = job.attempts[-2:]
    previous_incident = job.incidents[previous_attempt.incident - 1] if previous_attempt.incident is not None else None
    verdict = incident.verdict
    node = _sole_culprit(incident)
    if previous_incident is None or previous_incident.verdict is None:
        return None  # there is no earlier failure to compare with
    if verdict is None or node is None:
        return None  # this failure points to no single node

    is_leak = growth_of(verdict) is not None
    if is_leak:
        return None  # it would occur on any node
    repeats_on_node = _sole_culprit(previous_incident) == node and previous_incident.verdict.same_as == verdict.same_as
    if not repeats_on_node:
        return None

    failed_step = _failed_step(incident)
    made_no_progress = attempt.completed <= attempt.best_before
    reproducible = failed_step == _failed_step(previous_incident) or made_no_progress
    if not reproducible:
        # The failure is *sporadic*, say at step 50 and then at step 900, so the job advances even without a move.
        if not is_hardware_symptom(verdict):
            return None
        if len(attempt.assignments) <= 1:
            return None  # leaving the job's only node would discard all its snapshots
    if _last_move_forbids(job, verdict, reproducible=reproducible):
        return None

    # The move is tested by the failed step, but at least by the first step that the job has never completed.
    step_to_complete = max(failed_step, job.best_step + 1)
    return RankMove(node, incident.number, verdict.same_as, step_to_complete, reproducible)


def _last_move_forbids(job: Job, verdict: Verdict, *, reproducible: bool) -> bool:
    """Return whether the job's previous move rules out another one for the failure in `verdict`."""
    last_move = job.spent.move
    if last_move is None:
        return False
    if job.best_step < last_move.step:
        return True  # the job has yet to complete the step that tests that move
    # A sporadic failure gets only one move.
    return not reproducible and last_move.same_as == verdict.same_as


def check_failure_followed(context: EventContext, verdict: Verdict) -> None:
    """Take the node back if the same failure has now occurred without it."""
    move = context.job.spent.move
    if move is not None and not move.resolved and verdict.same_as == move.same_as:
        move.resolved = True
        readmit(context, move.node, f"the same failure occurred on {verdict.node}")


def check_failure_stayed(context: EventContext) -> None:
    """Blame the node once the job has completed the failing step without it."""
    job = context.job
    move = context.job.spent.move
    if move is None or move.resolved:
        return
    if not move.reproducible:
        return  # a sporadic failure may be absent by chance
    if job.best_step < move.step:
        return  # the job has not got that far yet
    move.resolved = True
    # If the node is back in the attempt, the success is no evidence against it.
    if job.latest_attempt is None or job.latest_attempt.assignment_of(move.node):
        return

    incident = job.incidents[move.incident - 1]
    incident.decision += f"; step {move.step} then succeeded elsewhere, so the fault is {move.node}'s"
    context.update_incident(incident)
    context.actions.append(StrikeNode(move.node, f"incident {incident.number} of {job.job}", context.number))


def _sole_culprit(incident: Incident) -> str | None:
    """Return the only node on which the incident's failure occurred, if the node itself may be the cause."""
    verdict = incident.verdict
    # An incident for which zrun has `waited` was part of an outage of something outside the job.
    if verdict is None or incident.fault not in _MAY_BE_LOCAL or incident.waited:
        return None
    # A signal such as SIGKILL or SIGTERM has usually been sent by somebody, and says nothing about the node.
    if incident.fault is FaultClass.CRASH and verdict.failure and verdict.failure.signal in EXTERNAL_SIGNALS:
        return None
    ranks_with_same_error = set(verdict.alike)
    occurred_elsewhere = any(
        failure.rank in ranks_with_same_error and failure.node != verdict.node for failure in incident.failures
    )
    return verdict.node if names_culprit(verdict) and not occurred_elsewhere else None


def _failed_step(incident: Incident) -> int:
    """Return the step of the root cause's failure, or else of the suspected hang, or 0 if neither has one."""
    source = (incident.verdict.failure if incident.verdict else None) or incident.suspected
    return (source.step if source else 0) or 0
