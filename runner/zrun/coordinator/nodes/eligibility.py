"""Checks whether a node can accept any job: health, responsiveness, clock skew and quarantine.

Job-specific placement constraints are checked by the scheduler.
"""

import math
from typing import Final

from zrun.coordinator.nodes.table import NodeEntry
from zrun.decisions.scheduling.node_quarantine import NodeRegistry

SILENT_S: Final = 3.0
"""Agents report every second. A timeout is needed because a power loss does not close the connection."""
MAX_SKEW_S: Final = 30.0
SKEW_GRACE_S: Final = 2.0


def unavailable_reason(seen: NodeEntry, roster: NodeRegistry, now: float, silence: float) -> str:
    """Return why no job may start on the node, or an empty string. The text is stable while the cause persists."""
    return absence_reason(seen, silence) or roster.closed(seen.node, now) or seen.unfit


def absence_reason(seen: NodeEntry, silence: float) -> str:
    """Return a reason if the node is unresponsive or about to leave."""
    if seen.report is None:
        return ""
    if silence - seen.heard >= SILENT_S:
        return "not responding"
    return "it is leaving or has left" if seen.report.leaving_in_s is not None else ""


def is_clock_synced(seen: NodeEntry, at: float, wall: float) -> bool:
    """Return whether the node's clock is and was in sync, so that `check_health` need not run again."""
    return abs(at - wall) <= MAX_SKEW_S and seen.off_since == math.inf


def check_health(seen: NodeEntry, at: float, wall: float, silence: float) -> str:
    """Return the node's health problem, or an empty string.

    `at` is the report's time on the node's clock. A skewed clock would misorder logs and failures.
    """
    off = at - wall if at else 0.0
    if abs(off) <= MAX_SKEW_S:
        seen.off_since = math.inf
        return seen.vitals.unfit
    seen.off_since = min(seen.off_since, silence)
    if silence - seen.off_since < SKEW_GRACE_S:  # the report may have waited in our socket during a stall
        return seen.vitals.unfit
    return seen.unfit or f"its clock is {abs(off):.0f} s {'ahead of' if off > 0 else 'behind'} the coordinator's"
