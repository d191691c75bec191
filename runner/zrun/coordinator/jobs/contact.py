"""Notices that the nodes of a RUNNING job no longer report, so that no view passes its last state off as current.

This decides nothing. The job's machine waits for a whole lease, because silence does not prove that training has ended.
"""

from typing import Final

from zrun.coordinator.jobs.live_node import report_age_s
from zrun.coordinator.nodes.table import NodeTable
from zrun.core.states import JobState
from zrun.decisions.job.state import Job
from zrun.decisions.views.schema import NoContact
from zrun.decisions.views.standstill import Standstill

DISCONNECTED_S: Final = 5.0
"""A node without a connection is out of contact this long after its last report. An agent reconnects sooner."""
CONNECTED_S: Final = 15.0
"""The same for a node whose connection is still open, as after a power loss. Reports come once a second."""
_MOST_NAMED: Final = 3


def find_no_contact(job: Job, table: NodeTable, standstill: Standstill, now: float) -> NoContact | None:
    """Return the nodes that a RUNNING job does not hear from, unless its other nodes show that it advances."""
    if job.state is not JobState.RUNNING or job.latest_attempt is None:
        return None

    names = []
    ages_s = []
    for name in job.latest_attempt.nodes:
        node_entry = table.nodes.get(name)
        if node_entry is None:  # it had gone before this coordinator started
            names.append(name)
        elif (age_s := report_age_s(node_entry, now)) >= (CONNECTED_S if node_entry.connected else DISCONNECTED_S):
            names.append(name)
            ages_s.append(age_s)

    is_overdue = standstill.no_step_since is not None or standstill.no_progress_since is not None
    if not names or (len(names) < len(job.latest_attempt.nodes) and not is_overdue):
        return None
    return {
        "nodes": names[:_MOST_NAMED],
        "nodes_total": len(names),
        "for_s": round(min(ages_s), 1) if ages_s else None,
        "lease_expired": any(job.nodes[name].silent or name == job.awaited_node for name in names),
    }
