"""Collects the reports that follow a fault, and decides when to stop waiting for more.

The first report is often only a symptom, such as a peer's broken connection. So the job stays in the stage SETTLING
for a moment. Once `is_evidence_complete` holds, job/end.py has the ranks killed.

Two fields of an incident concern hangs. `suspected` is the hang detector's report, and None for a plain crash. The flag
`suspicion` says that the hang is still unconfirmed, so that the attempt is running on.
"""

from typing import Final

from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.decisions.events import RollCalled
from zrun.decisions.job.context import EventContext
from zrun.decisions.job.incidents.diagnosis import current_incident, update_verdict
from zrun.decisions.job.membership.nodes import is_down, is_lost
from zrun.decisions.job.recovery.error_patterns import is_in_first_step
from zrun.decisions.job.state import Incident, Job, Member
from zrun.decisions.root_cause.classify import Weight, root_cause_weight
from zrun.wire.report import Doing

SETTLE: Final = "settle"
"""The timer that limits the collection of evidence."""
SETTLE_S: Final = 1.0
"""How long to wait for better evidence and secondary failures."""
CERTAIN_SETTLE_S: Final = 0.3
"""The shorter wait once a rank has reported its own traceback, which no secondary failure can override."""
COLLECT_S: Final = 3.0
"""How long to wait for the stacks of a hang, or for a second rank's error in step 1, before the first signal."""


def add_failures(context: EventContext, node: str, failures: list[Failure]) -> None:
    """Replace the failures of `node` in the incident with its newest list, and reconsider the verdict."""
    incident = current_incident(context.job)
    if incident is None or incident.suspicion or incident.decision:
        return  # failures after the decision result from the cleanup
    others = [failure for failure in incident.failures if failure.node != node]
    incident.failures = sorted(others + failures, key=lambda failure: (failure.at, failure.rank))
    update_verdict(context)
    settle_sooner(context, incident)


def add_lost_node(context: EventContext, node: Member) -> None:
    """Add a lost node to the incident, since it may explain the secondary failures."""
    incident = current_incident(context.job)
    if incident is not None and not incident.suspicion and node.name not in incident.lost_nodes:
        incident.lost_nodes.append(node.name)
        update_verdict(context)


def handle_roll_call(context: EventContext, event: RollCalled) -> None:
    """Add a *roll call* to the incident. It says where each rank was in its collectives when the attempt failed."""
    incident = current_incident(context.job)
    if incident is not None and event.attempt == context.job.attempt and incident.roll is None:
        incident.roll = event
        update_verdict(context)


def awaits_second_rank(job: Job, incident: Incident) -> bool:
    """Return whether just one of several ranks has raised in the job's first step, so that zrun waits for another.

    Ranks reach that step at different times, and a second one with the same error would show a bug.
    """
    has_several_ranks = job.latest_attempt is not None and (job.latest_attempt.world_size or 0) >= 2
    if not has_several_ranks or len(incident.failures) != 1:
        return False
    failure = incident.failures[0]
    return failure.kind is FailureKind.RAISED and is_in_first_step(job, failure)


def settle_sooner(context: EventContext, incident: Incident) -> None:
    """Shorten the wait for evidence if the cause is already certain."""
    if awaits_second_rank(context.job, incident):
        return
    # `root_cause_weight` grades a failure, from a likely CAUSE down to an ECHO, which only reports a lost peer.
    cause = next(
        (
            failure
            for failure in incident.failures
            if failure.traceback and failure.exception and root_cause_weight(failure) is Weight.CAUSE
        ),
        None,
    )
    sooner = context.now + CERTAIN_SETTLE_S
    if cause is None:
        return
    if incident.suspected is not None:
        return  # after a hang, the agents need the time to take the stacks
    if context.job.timers.get(SETTLE, 0.0) <= sooner:
        return  # the wait is over, or ends by then anyway

    context.set_timer_at(SETTLE, sooner)
    context.record(
        "cause-certain",
        incident=incident.number,
        why=f"rank {cause.rank} reported {cause.exception}; not waiting for follow-on errors",
    )


def is_evidence_complete(context: EventContext) -> bool:
    """Return whether every node has reported all of its evidence or the wait has timed out."""
    job = context.job
    incident = current_incident(job)
    if SETTLE not in job.timers or incident is None:
        return True
    if awaits_second_rank(job, incident):
        return False

    # The exits of ranks that zrun itself has ended say nothing about the cause.
    spontaneous_failures = [failure for failure in incident.failures if failure.kind is not FailureKind.ENDED_BY_US]
    # If every failure so far only follows from another, the cause has yet to be reported.
    if (
        incident.suspected is None
        and spontaneous_failures
        and all(root_cause_weight(failure) is Weight.ECHO for failure in spontaneous_failures)
    ):
        return False
    node_names = job.latest_attempt.nodes if job.latest_attempt is not None else ()
    # The order does not change the result. If the nodes report in their order, `all` ends sooner in reverse.
    return all(_has_reported_evidence(job, incident, job.nodes[name]) for name in reversed(node_names))


def _has_reported_evidence(job: Job, incident: Incident, node: Member) -> bool:
    """Return whether no more is expected from the node: its stacks after a suspected hang, and else its failures."""
    # A lost node cannot report, and an idle one without processes has nothing left to report.
    if is_lost(job, node) or (node.doing is Doing.IDLE and is_down(job, node)):
        return True
    if incident.suspected is not None:
        return node.collected >= incident.number  # the newest incident for which it has written its evidence
    # The node's state has arrived, but its list of failures has not yet.
    if node.doing is Doing.FAILED and not any(failure.node == node.name for failure in incident.failures):
        return False
    return node.settled  # false while a rank is still unwinding, or exit codes are missing
