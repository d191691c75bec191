"""Recognizes a crash loop in a node's agent or shim.

Node faults are normally accidents, retried at once and without limit. A node that keeps answering but loses one
attempt after another, each soon after its start and without progress, is no accident.
"""

from typing import Final

from zrun.core.states import FaultClass
from zrun.decisions.job.state import Incident, Job

MAX_CRASHES: Final = 5
SHORT_ATTEMPT_S: Final = 300.0
"""A longer attempt breaks the loop even without progress, since not every script has visible steps."""
MAX_BACKOFF_S: Final = 60.0


def consecutive_crashes(job: Job, incident: Incident) -> int:
    """Count the attempts in a row, up to the one that just ended, that the incident's node lost in this way."""
    node = _faulty_node(incident)
    if node is None or node not in job.nodes or job.nodes[node].silent:
        return 0
    count = 0
    for attempt in reversed(job.attempts):
        is_of_earlier_launch = attempt.number <= job.launched_after
        has_progressed = attempt.completed > attempt.best_before
        if is_of_earlier_launch or attempt.incident is None or has_progressed:
            break
        fault = job.incidents[attempt.incident - 1]
        if _faulty_node(fault) != node or fault.opened_at - attempt.ordered_at > SHORT_ATTEMPT_S:
            break
        count += 1
    return count


def crash_backoff_s(crashes: int) -> float:
    """Retry the first crash at once, then wait 1 s, 2 s, 4 s and so on."""
    return min(MAX_BACKOFF_S, 2.0 ** min(crashes - 2, 30)) if crashes > 1 else 0.0


def _faulty_node(incident: Incident) -> str | None:
    of_node = incident.fault in {FaultClass.NODE, FaultClass.MEMBERSHIP}
    return incident.verdict.node if of_node and incident.verdict is not None else None
