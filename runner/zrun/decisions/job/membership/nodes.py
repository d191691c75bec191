"""Tracks a job's nodes and decides when their workers are certainly gone.

A job may restart only once its old ranks have ended. A node normally reports that. If it falls *silent* instead, so
that its lease expires, the coordinator must infer what its agent has done. An agent that loses the coordinator stops
its ranks, unless all its peers reply that they have lost it too. For example, in a job on nodes a and b:

1. Only b falls silent. Its agent has stopped its ranks by now, so b is *lost*, and the job can restart without it.
2. Both fall silent. They may be behind a failed switch and still train together. They are *excused*, and the job waits.
3. Then a reports again. b is no longer silent or excused, but its last report is no longer *fresh*, and the RECONNECT
   timer starts. Unless b reports before that fires, it becomes silent again, and this time it is lost.

After a restart of the coordinator, no report is fresh, and all nodes get that time to reconnect.

A *member* is a node of the latest attempt. It is *down* if it is lost, or has reported that its workers are gone.

The handlers of events come first, and the questions about nodes follow. Last is `classify_silence`, with which the
coordinator decides whether to send a `NodeSilent` event.
"""

from collections.abc import Callable, Sequence
from enum import Enum, auto
from itertools import chain, islice
from typing import Final

from zrun.decisions.events import CoordinatorStarted, NodeGone, NodeHeard, NodeSilent
from zrun.decisions.job.context import EventContext
from zrun.decisions.job.recovery.appends import record_appended
from zrun.decisions.job.state import Job, Member
from zrun.decisions.scheduling.capacity import Devices
from zrun.decisions.transitions import ACTIVE_STAGES, TRAINING, Stage
from zrun.wire.report import Doing

RECONNECT_S: Final = 10.0
"""How long agents may take to reconnect to a restarted coordinator."""
RECONNECT: Final = "reconnect"
LEASE: Final = "lease:"
"""Followed by a node's name, the timer of that disconnected node's lease."""
_MAX_DESCRIBED: Final = 8
DEAD: Final = frozenset({Doing.IDLE, Doing.FINISHED})
"""Node states in which no process of the job is alive."""


def apply_report(context: EventContext, event: NodeHeard) -> Member | None:
    """Apply a node's report and return the node, or None if the report is from an earlier agent incarnation."""
    node = context.job.nodes.setdefault(event.node, Member(event.node))
    if event.boot in node.past_boots:
        return None
    # Each start of an agent has a new `boot` id. It gives a node that was found unfit, or was excluded, another chance.
    if node.boot and node.boot != event.boot:
        node.past_boots.add(node.boot)
        node.unfit = node.excluded = ""

    # A report holds the complete state of a node. These fields are copied as they are, and state.py describes them.
    node.boot = event.boot
    node.doing = event.doing
    node.attempt = event.attempt
    node.seen = event.seen
    node.settled = event.settled
    node.collected = event.collected
    node.stopped_at = event.stopped_at
    node.saved_at = event.saved_at
    node.step = event.step
    node.leaving_in_s = event.leaving_in_s
    node.warned = event.warned
    node.leaving_why = event.leaving_why

    node.hardware_problem = event.hardware_problem
    if node.hardware_problem:
        context.job.unhealthy.add(node.name)
    else:
        context.job.unhealthy.discard(node.name)
    _record_leftovers(context, node, event)

    node.address = event.address
    node.peer_port = event.peer_port
    node.devices = event.devices
    node.labels = event.labels
    node.networks = event.networks
    node.common = event.common
    node.host = event.host
    node.snapshot = event.snapshot
    node.persisted = event.persisted
    node.disposable = event.disposable

    # The node is in contact, which withdraws all that was concluded from its silence.
    if node.silent and is_member(context.job, node.name) and context.job.stage in TRAINING:
        context.set_reason(f"{node.name} reconnected")
    if node.excused:
        _await_reconnects(context)
    node.heard_at = context.now
    node.fresh = True
    node.silent = False
    node.gone = ""
    node.fenced = False
    context.cancel_timers(LEASE + event.node)

    _update_attempt(context.job, event)
    # Note the data files that the ranks append to, because a restart could append the same data again.
    record_appended(context.job, event.attempt, event.node, event.appended)
    _record_store_port(context, event)
    _update_completed_step(context.job, node)
    return node


def _update_attempt(job: Job, event: NodeHeard) -> None:
    """Copy what a node's report says about the latest attempt to that attempt's record."""
    current = job.current
    if current is None:
        return

    assignment = current.assignment_of(event.node)
    # The agent that was given this attempt is still there.
    if assignment is not None and assignment.boot == event.boot:
        current.missing_since_launch = tuple(name for name in current.missing_since_launch if name != event.node)
        current.near_memory_limit.pop(event.node, None)
        # If the node is lost after such a report, the loss is taken for an OOM kill of its container.
        if event.near_memory_limit and event.leaving_in_s is None:
            current.near_memory_limit[event.node] = event.near_memory_limit

    if event.attempt != current.number:
        return
    if event.ranks and assignment is not None:
        current.ranks[event.node] = event.ranks
    # A rank has left its work to child processes or to another program.
    if event.unwatched:
        current.delegated = True
    if event.restored:
        current.restored = event.restored


def _record_leftovers(context: EventContext, node: Member, event: NodeHeard) -> None:
    """Record what the shim has newly cleaned up (`swept`), and any change in the unkillable processes (`stuck`)."""
    if event.swept and event.swept != node.swept:
        new = [text for text in event.swept if text not in node.swept]
        context.record("swept", node=node.name, attempt=event.attempt, count=len(new), what=new)
    if event.stuck != node.stuck:
        context.record(
            "cannot-be-killed" if event.stuck else "ended-after-all",
            node=node.name,
            attempt=event.attempt,
            what=list(event.stuck or node.stuck),
        )
    node.swept = event.swept
    node.stuck = event.stuck


def _record_store_port(context: EventContext, event: NodeHeard) -> None:
    """Record the store port chosen by the attempt's first node. It changes if the first choice was in use."""
    current = context.job.current
    if current is None or event.attempt != current.number or not event.master_port:
        return
    assignment = current.assignment_of(event.node)
    if assignment is None or assignment.node_rank != 0:
        return

    if event.boot == assignment.boot and event.master_port != current.master_port:
        if current.master_port:
            context.record("store-moved", attempt=current.number, node=event.node, port=event.master_port)
        current.master_port = event.master_port


def _update_completed_step(job: Job, reporter: Member) -> None:
    """Update the step completed by all nodes. The others are checked only if the reporting node is ahead of it."""
    current = job.current
    if current is None or reporter.step <= current.completed:
        return
    if all_members(job, "ahead", lambda other: other.attempt == current.number and other.step > current.completed):
        current.completed = min(job.nodes[name].step for name in current.nodes)
        current.last_step = max(current.last_step or 0, current.completed)


def handle_disconnect(context: EventContext, event: NodeGone) -> None:
    """Start the lease timer of a disconnected node. A disconnect does not prove that its workers are gone."""
    node = context.job.nodes.get(event.node)
    if node is None or node.boot != event.boot:
        return
    node.gone = event.why or "its agent disconnected"
    current = context.job.current
    if current is not None and not current.down and is_member(context.job, event.node) and not context.job.over:
        context.set_timer(LEASE + event.node, context.spec.restart.lease_s)


def mark_silent(context: EventContext, event: NodeSilent) -> bool:
    """Mark a node silent and return True, unless the event is stale or agents may still be reconnecting."""
    node = context.job.nodes.get(event.node)
    if node is None or node.boot != event.boot or node.silent:
        return False
    context.cancel_timers(LEASE + event.node)
    if RECONNECT in context.job.timers:
        node.fresh = False  # decided when the reconnect grace period ends
        return False

    if context.job.current is not None and not event.is_closed:  # an OOM kill would have closed its connection
        context.job.current.near_memory_limit.pop(node.name, None)
    # All members are silent `together`. They cannot still be training if one of them was lost before.
    node.excused = event.together and not any(is_lost(context.job, other) for other in members(context.job))
    node.silent = True
    return True


def expire_disconnected(context: EventContext, node: Member) -> bool:
    """Mark a disconnected node silent when its lease expires, and return whether it was marked.

    If all its peers are out of contact too, and none is lost, they may still be training together. The node is then
    left for the `NodeSilent` event, which can excuse it.
    """
    others = [other for other in members(context.job) if other is not node]
    has_peer_in_contact = any(other.fresh and not other.silent and not other.gone for other in others)
    if others and not has_peer_in_contact and not any(is_lost(context.job, other) for other in others):
        return False
    node.silent = True
    return True


def _await_reconnects(context: EventContext) -> None:
    """After one silent node reconnects, give the others time to reconnect or to notice that they are cut off.

    Nodes that stayed in contact have nothing new to report, so they must not be marked stale.
    """
    for node in members(context.job):
        if node.silent:
            node.fresh = node.silent = node.excused = False
    context.set_timer(RECONNECT, RECONNECT_S + context.spec.restart.lease_s)


def handle_coordinator_started(context: EventContext, _event: CoordinatorStarted) -> None:
    """Mark all reports stale. Silence counts again after the reconnect grace period plus one lease."""
    for node in context.job.nodes.values():
        node.fresh = node.silent = node.excused = False
        context.cancel_timers(LEASE + node.name)
    if context.job.stage in ACTIVE_STAGES:
        context.set_timer(RECONNECT, RECONNECT_S + context.spec.restart.lease_s)


def end_reconnect_grace(context: EventContext) -> None:
    """Mark the nodes that did not reconnect within the grace period as silent."""
    for node in context.job.nodes.values():
        node.silent = node.silent or not node.fresh
    peers = members(context.job)
    for node in peers:
        node.excused = len(peers) > 1 and all(other.silent for other in peers)


def occupied_nodes(job: Job) -> dict[str, Devices]:
    """Return the nodes and devices where the job may have live processes, which no other job may use."""
    current = job.current
    in_use = job.stage in ACTIVE_STAGES or job.stage is Stage.PERSISTING
    devices_by_node: dict[str, Devices] = {}
    if current is not None and not job.over and (in_use or not current.down):
        devices_by_node = {assignment.node: assignment.devices for assignment in current.assignments}

    # Other nodes may still run an older attempt, or have processes that cannot be killed.
    for node in job.nodes.values():
        alive = node.doing not in DEAD or bool(node.stuck)
        if alive and node.name not in devices_by_node and not node.silent:
            devices_by_node[node.name] = node.devices
    return devices_by_node


def fence_stale_nodes(context: EventContext) -> list[Member]:
    """Mark the nodes that have not reconnected as `fenced`, or certainly without workers, and return them.

    Call it after a scheduler has killed the previous allocation.
    """
    stale_nodes = [node for node in context.job.nodes.values() if not node.fresh]
    for node in stale_nodes:
        node.silent = node.fenced = True
        context.cancel_timers(LEASE + node.name)
    return stale_nodes


def is_member(job: Job, node: str) -> bool:
    """Return whether the node is part of the latest attempt."""
    return job.current is not None and job.current.assignment_of(node) is not None


def is_lost(job: Job, node: Member) -> bool:
    """Return whether the node is silent and the job may continue without it."""
    if not node.silent or job.current is None or job.spec is None:
        return False
    # With `restart.fence: lease` or `zrun stop --now`, the user has accepted silence as proof.
    if node.fenced or job.spec.restart.fence == "lease" or (job.pending_stop is not None and job.pending_stop.by_force):
        return True
    if is_unacknowledged(job, node):
        return True
    # A single node never stops its ranks for lack of contact, so its silence proves nothing.
    return len(job.current.assignments) > 1 and not node.excused and not is_extended(job, node)


def is_extended(job: Job, node: Member) -> bool:
    """Return whether the node's ranks may still complete collectives, which extends its lease; see leases.py."""
    return job.current is not None and not job.current.down and node.name in job.current.extended


def is_unacknowledged(job: Job, node: Member) -> bool:
    """Return whether this is the attempt's only node and it has not acknowledged the attempt.

    Until it does, a lease applies even though single-node jobs normally have none. Otherwise a node that died before
    receiving the attempt would block the job forever while other nodes are free.
    """
    current = job.current
    # Only a coordinator that is `shared` by several jobs could start this one on another node.
    if not job.shared or current is None or len(current.assignments) > 1:
        return False
    assignment = current.assignment_of(node.name)
    # `seen` is the newest attempt whose order the agent has received.
    return assignment is not None and assignment.boot == node.boot and node.seen < current.number


def is_down(job: Job, node: Member) -> bool:
    """Return whether it is certain that no process of the latest attempt runs, or will run, on the node."""
    if is_lost(job, node):
        return True
    if job.current is None or not node.fresh or node.silent or node.doing not in DEAD:
        return False
    assignment = job.current.assignment_of(node.name)
    # An idle agent that has not `seen` the attempt's order yet may still receive it and start ranks.
    return assignment is None or node.boot != assignment.boot or node.seen >= job.current.number


def members(job: Job) -> list[Member]:
    """Return the nodes of the latest attempt in node rank order."""
    return [job.nodes[name] for name in job.current.nodes] if job.current is not None else []


def unhealthy_members(job: Job) -> dict[str, str]:
    """Return the hardware problems that the nodes of the latest attempt report."""
    nodes = job.nodes.values() if job.unhealthy else ()
    return {node.name: node.hardware_problem for node in nodes if node.hardware_problem and is_member(job, node.name)}


def all_members(job: Job, question: str, holds: Callable[[Member], bool]) -> bool:
    """Return whether `holds` is true of every node of the latest attempt.

    Each report asks this again. The search therefore begins at the node that last failed the same `question`, which
    makes a round of reports linear in the number of nodes, in whatever order they arrive.
    """
    if job.current is None:
        return True
    nodes = job.current.nodes
    laggards = job.current.index.laggards
    first = laggards.get(question, 0)
    for node_rank in chain(range(first, len(nodes)), range(first)):
        if not holds(job.nodes[nodes[node_rank]]):
            laggards[question] = node_rank
            return False
    return True


def all_down(job: Job) -> bool:
    """Return whether all workers are gone."""
    return all_members(job, "down", lambda node: is_down(job, node))


def describe_active_nodes(job: Job) -> list[str]:
    """Describe the nodes on which workers of the latest attempt may still be alive.

    This runs for every node's report, so listing all of them would make a restart quadratic in the number of nodes.
    """
    nodes = (job.nodes[name] for name in reversed(job.current.nodes if job.current is not None else ()))
    active = list(islice((node for node in nodes if not is_down(job, node)), _MAX_DESCRIBED + 1))
    if len(active) > _MAX_DESCRIBED:
        return [f"more than {_MAX_DESCRIBED} nodes"]
    return [_name_with_delay(node) for node in reversed(active)]


def _name_with_delay(node: Member) -> str:
    """Add the node's state only if that explains why it is waited for."""
    if node.silent or not node.fresh or node.doing is Doing.IDLE:
        return f"{node.name} ({_describe_state(node)})"
    return node.name


def describe_stray_nodes(job: Job) -> list[str]:
    """Describe the nodes that still run an attempt that has ended."""
    return [
        f"{node.name} ({_describe_state(node)}, attempt {node.attempt})"
        for node in job.nodes.values()
        if node.fresh and not node.silent and node.doing not in DEAD
    ]


def _describe_state(node: Member) -> str:
    if node.silent:
        return "not responding; its workers may be alive"
    if not node.fresh:
        return "not reconnected yet"
    return "has not acknowledged the attempt yet" if node.doing is Doing.IDLE else node.doing.value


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
    """Classify a node's silence when its lease expires.

    `others_s` holds, for each peer that is not lost, the seconds since the last contact that the peer knows of.
    """
    latest_contact_s = min(others_s, default=lease_s)
    if latest_contact_s < RECENT_CONTACT_FRACTION * lease_s:
        return Silence.LOST
    return Silence.TOGETHER if latest_contact_s >= lease_s else Silence.UNCLEAR
