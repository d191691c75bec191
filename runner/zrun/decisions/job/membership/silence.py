"""Tracks which of a job's nodes are out of contact. From that, `nodes.is_lost` tells whether the job may go on.

A job may restart only once its old ranks have ended. A node normally reports that. If it falls *silent* instead, so
that its lease expires, the coordinator must infer what its agent has done. An agent that loses the coordinator stops
its ranks, unless all its peers reply that they have lost it too. For example, in a job on nodes a and b:

1. Only b falls silent. Its agent has stopped its ranks by now, so b is *lost*, and the job can restart without it.
2. Both fall silent. They may be behind a failed switch and still train together. They are *excused*, and the job waits.
3. Then a reports again. b is no longer silent or excused, but its last report is no longer *fresh*, and the RECONNECT
   timer starts. Unless b reports before that fires, it becomes silent again, and this time it is lost.

After a restart of the coordinator, no report is fresh, and all nodes get that time to reconnect.

A *member* is a node of the latest attempt.
"""

from collections.abc import Sequence
from enum import Enum, auto
from typing import Final

from zrun.decisions.events import NodeGone, NodeSilent
from zrun.decisions.job.context import EventContext
from zrun.decisions.job.membership import nodes
from zrun.decisions.job.state import Member
from zrun.decisions.transitions import ACTIVE_STAGES, TRAINING

RECONNECT_S: Final = 10.0
"""How long agents may take to reconnect to a restarted coordinator."""
RECONNECT: Final = "reconnect"
LEASE: Final = "lease:"
"""Followed by a node's name, the timer of that disconnected node's lease."""
RECENT_CONTACT_FRACTION: Final = 0.5
"""A peer that had contact within this fraction of a lease proves to a silent node that it alone is cut off."""


class Silence(Enum):
    LOST = auto()
    """The node knows that its lease has expired and has stopped its workers."""
    TOGETHER = auto()
    """All nodes of the attempt are silent and may still be training."""
    UNCLEAR = auto()
    """It is too early to tell."""


def classify_silence(others_s: Sequence[float], lease_s: float) -> Silence:
    """Classify a node's silence when its lease expires. Unless that is UNCLEAR, the caller sends a NodeSilent.

    `others_s` holds, for each peer that is not lost, the seconds since the last contact that the peer knows of.
    """
    latest_contact_s = min(others_s, default=lease_s)
    # With a lease of 60 s: LOST if a peer had contact in the last 30 s, and TOGETHER if none had any in 60 s.
    if latest_contact_s < RECENT_CONTACT_FRACTION * lease_s:
        return Silence.LOST
    return Silence.TOGETHER if latest_contact_s >= lease_s else Silence.UNCLEAR


def mark_silent(context: EventContext, event: NodeSilent) -> bool:
    """Mark a node silent and return True, unless the event is stale or agents may still be reconnecting."""
    node = context.job.nodes.get(event.node)
    # With another `boot`, the event is about an agent that has since been restarted.
    if node is None or node.boot != event.boot or node.silent:
        return False
    context.cancel_timers(LEASE + event.node)
    if RECONNECT in context.job.timers:
        node.fresh = False  # decided when the reconnect grace period ends
        return False

    # The loss of a node that was near its memory limit counts as an OOM kill. But a kill closes the connection, so an
    # open one points to another cause, such as a power loss.
    if context.job.latest_attempt is not None and not event.is_closed:
        context.job.latest_attempt.near_memory_limit.pop(node.name, None)
    # All members are silent `together`. They cannot still be training if one of them was lost before.
    node.excused = event.together and not any(nodes.is_lost(context.job, other) for other in nodes.members(context.job))
    node.silent = True
    return True


def handle_disconnect(context: EventContext, event: NodeGone) -> None:
    """Start the lease timer of a disconnected node. A disconnect does not prove that its workers are gone."""
    node = context.job.nodes.get(event.node)
    if node is None or node.boot != event.boot:
        return
    node.gone = event.why or "its agent disconnected"
    attempt = context.job.latest_attempt
    if attempt is None or attempt.down:
        return  # no ranks are left whose end a restart would have to wait for
    if nodes.is_member(context.job, event.node) and not context.job.has_ended:
        context.set_timer(LEASE + event.node, context.spec.restart.lease_s)


def expire_disconnected(context: EventContext, node: Member) -> bool:
    """Mark a disconnected node silent when its lease expires, and return whether it was marked.

    If all its peers are out of contact too, and none is lost, they may still be training together. The node is then
    left for the `NodeSilent` event, which can excuse it.
    """
    others = [other for other in nodes.members(context.job) if other is not node]
    has_peer_in_contact = any(other.fresh and not other.silent and not other.gone for other in others)
    if others and not has_peer_in_contact and not any(nodes.is_lost(context.job, other) for other in others):
        return False
    node.silent = True
    return True


def record_contact(context: EventContext, node: Member) -> None:
    """Withdraw all that was concluded from the node's silence, because it has reported."""
    if node.silent and nodes.is_member(context.job, node.name) and context.job.stage in TRAINING:
        context.set_reason(f"{node.name} reconnected")
    if node.excused:
        _await_reconnects(context)
    node.heard_at = context.now
    node.fresh = True
    node.silent = False
    node.gone = ""
    node.fenced = False
    context.cancel_timers(LEASE + node.name)


def _await_reconnects(context: EventContext) -> None:
    """After one silent node reconnects, give the others time to reconnect or to notice that they are cut off.

    Nodes that stayed in contact have nothing new to report, so they must not be marked stale.
    """
    for node in nodes.members(context.job):
        if node.silent:
            node.fresh = node.silent = node.excused = False
    context.readiness = None  # this report has changed other nodes too
    context.set_timer(RECONNECT, RECONNECT_S + context.spec.restart.lease_s)


def await_reports(context: EventContext) -> None:
    """Mark all reports stale, as a coordinator starts. Silence counts again after the time to reconnect and a lease."""
    for node in context.job.nodes.values():
        node.fresh = node.silent = node.excused = False
        context.cancel_timers(LEASE + node.name)
    if context.job.stage in ACTIVE_STAGES:
        context.set_timer(RECONNECT, RECONNECT_S + context.spec.restart.lease_s)


def end_reconnect_grace(context: EventContext) -> None:
    """Mark the nodes that did not reconnect within the grace period as silent."""
    for node in context.job.nodes.values():
        node.silent = node.silent or not node.fresh
    peers = nodes.members(context.job)
    for node in peers:
        # If several members are all silent, they may still train together, as in case 2 above.
        node.excused = len(peers) > 1 and all(other.silent for other in peers)


def fence_stale_nodes(context: EventContext) -> list[Member]:
    """Mark the nodes that have not reconnected as `fenced`, or certainly without workers, and return them.

    Call it after a scheduler has killed the previous allocation.
    """
    stale_nodes = [node for node in context.job.nodes.values() if not node.fresh]
    for node in stale_nodes:
        fence(context, node)
    return stale_nodes


def fence(context: EventContext, node: Member) -> None:
    """Count the node as lost until it reports again, without waiting for its lease."""
    node.silent = node.fenced = True
    context.readiness = None  # another node's report can lead to this
    context.cancel_timers(LEASE + node.name)
