"""Decides when a node that is out of contact has certainly stopped its ranks.

A node stops its ranks before its lease expires, and only then may the job restart without it. But contact with the
coordinator is not all that renews a lease. So does every collective that the node's ranks complete with all other nodes
(agent/decisions/joint_progress.py), so an absent node may rightly still be training.

The coordinator cannot ask the absent node, so it looks at a *witness*: the node of the attempt that reported last. If
the witness's ranks complete no collective, the absent node cannot be completing one with them.

For example, the lease is 60 s, and node B last reports at time 100. The witness A shows collectives until 130, so B
may have renewed its lease until then. B's lease counts as *extended* until A reports, at 190 or later, that its ranks
are still standing still. If B's agent is known to be dead, DEAD_AGENT_S takes the place of the 60 s. If a
new node has come to *replace* B, RECONNECT_S does.

All times leave out the periods in which the coordinator itself was stalled.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

from zrun.decisions.job.membership.silence import RECONNECT_S

ABSENT: Final = 0.5
"""A node is absent after this fraction of a lease without a report."""
DEAD_AGENT_S: Final = 3.0
"""How long the shim may take to kill the ranks after its agent has died."""


@dataclass(frozen=True, slots=True)
class Absence:
    """A node of the attempt that is disconnected or has not reported for some time."""

    node: str
    since: float
    """Its last report or lease renewal."""
    found_dead_at: float | None = None
    """When its agent was found to be dead."""
    is_declared_lost: bool = False
    is_replaced: bool = False
    """The job's command has since been given on a new node, which takes its place."""


@dataclass(frozen=True, slots=True)
class Witness:
    """A node in contact, whose ranks entered or left no collective from `still_since` to `last_heard_at`."""

    still_since: float
    last_heard_at: float

    def saw_standstill(self, since: float, seconds: float) -> bool:
        """Whether the ranks stood still for `seconds` after `since`."""
        return self.last_heard_at - max(self.still_since, since) >= seconds


def mark_replaced(absent: Sequence[Absence], joined_at: Sequence[float]) -> list[Absence]:
    """Mark the absent nodes for which a new one has come. `joined_at` has a time for each node outside the attempt.

    A node can replace only one that was absent before it joined. Any other is a spare.
    """
    unused = sorted(joined_at)
    marked = []
    for absence in sorted(absent, key=lambda absence: absence.since):
        later = [at for at in unused if at > absence.since]
        marked.append(replace(absence, is_replaced=bool(later)))
        unused = later[1:]
    return marked


def is_proved_down(absence: Absence, witness: Witness) -> bool:
    """Whether the node was replaced or its agent is dead, and the other ranks confirm that its ranks have stopped."""
    if absence.is_replaced and witness.saw_standstill(absence.since, RECONNECT_S):
        return True
    return absence.found_dead_at is not None and witness.saw_standstill(absence.found_dead_at, DEAD_AGENT_S)


def extended_leases(absent: Sequence[Absence], witness: Witness, now: float, lease_s: float) -> frozenset[str]:
    """Return the absent nodes whose ranks may still be running because the attempt has made progress."""
    # An extension needs a collective of all nodes. So there is none once any node has been gone for a whole lease.
    # A node that was declared lost has been gone that long, unless the reason was a recent death or replacement.
    for absence in absent:
        died_at = absence.since if absence.is_replaced else absence.found_dead_at
        has_died_recently = died_at is not None and now - died_at < lease_s
        if absence.is_declared_lost and not has_died_recently:
            return frozenset()

    nodes = set()
    for absence in absent:
        has_stopped = (
            absence.is_declared_lost
            or witness.saw_standstill(absence.since, lease_s)
            or is_proved_down(absence, witness)
        )
        if not has_stopped:
            nodes.add(absence.node)
    return frozenset(nodes)
