"""Decides when a node that is out of contact has certainly stopped its ranks. Times are on the silence clock.

An agent's lease is renewed by contact with the coordinator, and also by every collective that its ranks complete with
all other nodes (agent/decisions/joint_progress.py). The coordinator sees those collectives through a witness: the node
of the attempt that reported last. So an absent node's lease is *extended* until the witness has been in contact, with
no collective, for a whole lease of that absence. If the absent agent is proved dead, a few seconds are enough.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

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
    died: float | None = None
    """When its agent was found to be dead."""
    lost: bool = False
    """The job machine has already declared it lost."""


@dataclass(frozen=True, slots=True)
class Witness:
    """A node that was in contact, and whose ranks entered or left no collective, from `still_since` to `heard`."""

    still_since: float
    heard: float

    def covers(self, since: float, seconds: float) -> bool:
        """Whether the ranks stood still for `seconds` after `since`."""
        return self.heard - max(self.still_since, since) >= seconds


def is_proved_down(absence: Absence, witness: Witness) -> bool:
    """Whether the node's agent is dead, and the other ranks confirm that its ranks went with it."""
    return absence.died is not None and witness.covers(absence.died, DEAD_AGENT_S)


def extended_leases(absent: Sequence[Absence], witness: Witness, now: float, lease_s: float) -> frozenset[str]:
    """Return the absent nodes whose ranks may still be running because the attempt has made progress."""
    if any(one.lost and (one.died is None or now - one.died >= lease_s) for one in absent):
        return frozenset()  # no collective has included all nodes for a lease
    return frozenset(
        one.node
        for one in absent
        if not (one.lost or witness.covers(one.since, lease_s) or is_proved_down(one, witness))
    )
