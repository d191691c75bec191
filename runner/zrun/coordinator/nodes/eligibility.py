"""Checks whether a node can accept any job: health, responsiveness, clock skew and quarantine.

Job-specific placement constraints are checked by the scheduler.

The arguments come from four clocks (jobs/clock.py has the first two):

    now       the state machines' clock, by which a quarantine expires
    silence   a clock that skips the coordinator's own stalls, so that those do not make a node seem silent
    wall      the coordinator's Unix time
    at        the node's Unix time, when it sent its report
"""

import math
from typing import Final

from zrun.coordinator.nodes.table import NodeEntry
from zrun.decisions.scheduling.node_quarantine import NodeRegistry

SILENT_S: Final = 3.0
"""Agents report every second. A timeout is needed because a power loss does not close the connection."""
MAX_SKEW_S: Final = 30.0
"""How far a node's clock may be from the coordinator's. A skewed clock would misorder logs and failures."""
SKEW_GRACE_S: Final = 2.0
"""How long a skew must last. A report that has waited in our socket during a stall looks skewed too."""


def unavailable_reason(node_entry: NodeEntry, roster: NodeRegistry, now: float, silence: float) -> str:
    """Return why no job may start on the node, or an empty string. The text is stable while the cause persists."""
    return (
        absence_reason(node_entry, silence)
        or roster.quarantine_reason(node_entry.node, now)
        or node_entry.health_problem
    )


def absence_reason(node_entry: NodeEntry, silence: float) -> str:
    """Return a reason if the node is unresponsive or about to leave."""
    if node_entry.report is None:
        return ""  # without a first report, there is no silence to measure
    if silence - node_entry.reported_at >= SILENT_S:
        return "not responding"
    return "it is leaving or has left" if node_entry.report.leaving_in_s is not None else ""


def is_clock_synced(node_entry: NodeEntry, at: float, wall: float) -> bool:
    """Return whether the node's clock is and was in sync, so that `check_health` need not run again."""
    was_synced = node_entry.clock_skewed_since == math.inf  # otherwise it is the time at which a skew was first seen
    return abs(at - wall) <= MAX_SKEW_S and was_synced


def check_health(node_entry: NodeEntry, at: float, wall: float, silence: float) -> str:
    """Return the node's health problem, or an empty string. The caller stores it in `node_entry.health_problem`.

    The problem is either a skewed clock, or one that the node's agent has reported.
    """
    reported_problem = node_entry.vitals.unfit
    skew_s = at - wall if at else 0.0  # 0 means that the report has no time
    if abs(skew_s) <= MAX_SKEW_S:
        node_entry.clock_skewed_since = math.inf
        return reported_problem

    node_entry.clock_skewed_since = min(node_entry.clock_skewed_since, silence)
    if silence - node_entry.clock_skewed_since < SKEW_GRACE_S:
        return reported_problem
    if node_entry.health_problem:
        return node_entry.health_problem  # keep the earlier text, which would otherwise change with each measurement
    direction = "ahead of" if skew_s > 0 else "behind"
    return f"its clock is {abs(skew_s):.0f} s {direction} the coordinator's"
