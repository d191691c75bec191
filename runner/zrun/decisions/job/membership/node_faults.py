"""Acts on node faults: strikes after an attempt, and the node checks before a start, of spares and after a hang.

A *strike* counts a fault toward a node's quarantine (scheduling/node_quarantine.py). A *node check* tests the nodes and
their links (scheduling/node_check.py). To request one, the job sets a timer that holds the next attempt back. The
coordinator then runs the check, and its result arrives as a `NodesChecked` event.

    Check               Started by               Result handled by         A faulty node is
    after a hang        `request_node_check`     `handle_nodes_checked`    struck, and left out if possible
    before the start    `request_start_check`    `handle_start_checked`    only reported
    of spare nodes      the coordinator          `handle_spares_failed`    struck and left out

A *spare* is an idle node that is kept to replace a lost one.
"""

from dataclasses import replace
from typing import Final

from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.states import FaultClass
from zrun.decisions.actions import StrikeNode
from zrun.decisions.events import FindingReported, NodesChecked, SparesFailed
from zrun.decisions.job.context import EventContext
from zrun.decisions.job.findings import handle_finding
from zrun.decisions.job.membership.exclusion import can_continue_without, exclude, find_replacements
from zrun.decisions.job.state import AttemptRecord, Incident, Job, StartCheck
from zrun.decisions.root_cause.formatting import Reason
from zrun.decisions.root_cause.hardware import blame_node, names_culprit
from zrun.decisions.scheduling.node_check import ROUNDS, round_limit_s
from zrun.decisions.transitions import TRAINING
from zrun.spec.job import NODE_CHECK_S
from zrun.wire.findings import MAX_PER_CODE, Finding

NODE_CHECK: Final = "node-check"
"""While this timer is set, the coordinator checks the nodes and no attempt starts."""
START_CHECK: Final = "start-check"
"""The same for the check before a launch's first attempt, which only reports."""
SPARE_CHECK_S: Final = 600.0
"""The interval at which spares are checked. A spare with a broken link would hang the attempt that it joins."""
_SOFTWARE_HANGS: Final = frozenset({"deadlock", "mismatched", "all-in-loader", "gil-held"})
"""The kinds of hang that the script causes, so that a node check would find nothing."""


def find_broken_nodes(incident: Incident) -> tuple[str, ...]:
    """Return the nodes with a hardware fault in this incident."""
    if incident.fault is not FaultClass.HARDWARE or incident.verdict is None or incident.verdict.node is None:
        return ()
    others = [failure.node for failure in incident.failures if failure.code == ErrorCode.DEVICE_HARDWARE]
    return tuple(dict.fromkeys([incident.verdict.node, *others]))


def strike_nodes(context: EventContext, incident: Incident) -> None:
    """Count strikes from the final verdict. The first report of a lost node is usually a peer's crash."""
    job = context.job
    is_node_fault = incident.fault in {FaultClass.NODE, FaultClass.MEMBERSHIP}
    # A lost node is struck if the verdict blames the loss, or if its lease has expired (`silent`). A `fenced` node is
    # not: its scheduler has cleared it, which is no fault of the node.
    lost_nodes = [
        node for node in incident.lost_nodes if (is_node_fault or job.nodes[node].silent) and not job.nodes[node].fenced
    ]
    if job.latest_attempt is not None and job.latest_attempt.end_unseen:
        lost_nodes = []  # every process was lost at once, which points to no node
    nodes_with_dead_shim = [failure.node for failure in incident.failures if failure.code == ErrorCode.SHIM_DIED]
    broken = find_broken_nodes(incident)

    why = f"incident {incident.number} of {job.job}"
    for node in dict.fromkeys([*broken, *lost_nodes, *nodes_with_dead_shim]):
        context.actions.append(StrikeNode(node, why, context.number, hardware=node in broken))


def is_unexplained_hang(attempt: AttemptRecord, incident: Incident) -> bool:
    """Return whether several nodes hung and nothing points to one of them or to the script."""
    verdict = incident.verdict
    suspected = incident.suspected
    if len(attempt.assignments) == 1:
        return False
    if verdict is None or verdict.fault is not FaultClass.HANG:
        return False

    if suspected is None:  # the hang detector has made no report, so there is only the verdict to go by
        return not names_culprit(verdict)
    # The suspects are only candidates, and are on several nodes.
    spans_nodes = suspected.ambiguous and suspected.node is None and suspected.kind not in _SOFTWARE_HANGS
    return spans_nodes or suspected.kind == "communicator-error"


def request_node_check(context: EventContext, attempt: AttemptRecord, incident: Incident) -> None:
    """Hold the restart for a node check after an unexplained hang, unless a lost node may have caused it."""
    timeout_s = context.spec.watchdog.node_check_s
    if timeout_s is not None and not incident.lost_nodes and is_unexplained_hang(attempt, incident):
        context.set_timer(NODE_CHECK, _check_limit_s(timeout_s))
        context.set_reason(f"{incident.headline}: checking the nodes before the restart")


def _check_limit_s(timeout_s: float) -> float:
    """Return how long a check may hold the job back: all of its rounds, and a margin."""
    return ROUNDS * round_limit_s(timeout_s) + 10.0


def request_start_check(context: EventContext, nodes: tuple[str, ...]) -> bool:
    """Hold a launch's first attempt for a node check, if the job asks for one. Return whether it is held."""
    job = context.job
    watchdog = context.spec.watchdog
    # `launched_after` counts the attempts before the user's latest launch or resume.
    is_first = job.attempt <= job.launched_after
    was_checked = job.start_check is not None and job.start_check.after_attempt == job.attempt
    is_wanted = watchdog.node_check_at_start and len(nodes) >= 2  # a single node has no link to test
    is_due = is_first and not was_checked
    if not (is_wanted and is_due):
        return False

    job.start_check = StartCheck(job.attempt, nodes)
    context.set_timer(START_CHECK, _check_limit_s(watchdog.node_check_s or NODE_CHECK_S))
    context.set_reason(f"checking {len(nodes)} nodes before the start")
    return True


def nodes_under_start_check(job: Job) -> tuple[str, ...]:
    return job.start_check.nodes if job.start_check is not None and START_CHECK in job.timers else ()


def handle_start_checked(context: EventContext, event: NodesChecked) -> None:
    """Let the job start on the same nodes, whatever the result."""
    check = context.job.start_check
    if check is None or START_CHECK not in context.job.timers:  # the job has stopped waiting for this result
        return
    context.cancel_timers(START_CHECK)
    has_failure = bool(event.faulty or event.links or event.unclear)
    check.warning = f"node check before the start: {event.summary}" if has_failure else ""
    _report_slow_nodes(context, event)


def _report_slow_nodes(context: EventContext, event: NodesChecked) -> None:
    """Warn of the nodes with a low bandwidth. These findings belong to the attempt that follows the check."""
    hint = "check its network adapter and cable, or leave it out with placement.exclude"
    for node, figures in list(event.slow.items())[:MAX_PER_CODE]:
        finding = Finding("slow", "slow-node", f"node {node} has a slow network: {figures}", node, hint)
        handle_finding(context, FindingReported(context.job.attempt + 1, finding))


def incident_under_check(job: Job) -> Incident | None:
    return job.open_incident if NODE_CHECK in job.timers else None


def handle_nodes_checked(context: EventContext, event: NodesChecked) -> None:
    """Add the result of the check after a hang to its incident, and restart without the nodes that failed it."""
    job = context.job
    incident = incident_under_check(job)
    if incident is None or incident.number != event.incident:
        return  # the job has stopped waiting for this result
    if incident.verdict is None or job.latest_attempt is None:
        return

    context.cancel_timers(NODE_CHECK)
    _report_slow_nodes(context, event)

    verdict = replace(incident.verdict, reasons=(*incident.verdict.reasons, Reason(f"node check: {event.summary}")))
    if culprit := next((node for node in event.faulty if job.latest_attempt.assignment_of(node)), None):
        verdict = blame_node(verdict, culprit, f"failed the node check: {event.faulty[culprit]}")
    incident.verdict = verdict
    incident.fault = verdict.fault
    incident.set_headline(verdict.headline)

    for node, problem in event.faulty.items():
        why = f"the node check after incident {incident.number} of {job.job}"
        context.actions.append(StrikeNode(node, why, context.number, hardware=True))
        if can_continue_without(job, [node]):
            _restart_without(context, incident, node, f"it failed the node check: {problem}")

    # These nodes had not finished their test long after the others, and the job can do without them.
    for node, problem in event.set_aside.items():
        why = f"an overdue node check after incident {incident.number} of {job.job}"
        context.actions.append(StrikeNode(node, why, context.number))  # an ordinary strike, since it may only be slow
        _restart_without(context, incident, node, f"the node check set it aside: {problem}")

    # A bad link does not show which end is at fault, so one end leaves only while replacements are left over.
    used_links = [link for link in event.links if all(job.latest_attempt.assignment_of(node) for node in link)]
    replacements_left = max(0, len(find_replacements(job)) - len(event.faulty))
    for first, second in used_links[:replacements_left]:
        _restart_without(context, incident, second, f"its link to {first} failed the node check")
    context.update_incident(incident)


def spares_to_check(job: Job) -> tuple[str, ...]:
    """Return the spares, if they may be checked now."""
    enabled = job.spec is not None and job.spec.watchdog.node_check_s is not None
    return job.spares if enabled and job.stage in TRAINING else ()


def handle_spares_failed(context: EventContext, event: SparesFailed) -> None:
    job = context.job
    for node in spares_to_check(job):
        if node in event.faulty:
            why = f"the node check of the spares of {job.job}"
            context.actions.append(StrikeNode(node, why, context.number, hardware=True))
            exclude(context, node, f"it failed the node check as a spare: {event.faulty[node]}")


def _restart_without(context: EventContext, incident: Incident, node: str, why: str) -> None:
    exclude(context, node, why)
    incident.decision += f"; continuing without {node}"
    context.job.spent.without_progress = 0  # the failed attempts say nothing about the job
