"""Copies what a node's agent reports into the job's records of that node and of the latest attempt."""

from zrun.decisions.events import NodeHeard
from zrun.decisions.job.context import EventContext
from zrun.decisions.job.membership.nodes import all_members_satisfy
from zrun.decisions.job.membership.silence import record_contact
from zrun.decisions.job.recovery.appends import record_appended
from zrun.decisions.job.state import Job, Member
from zrun.wire.blocks import NO_BLOCKS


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
    node.finished_unasked = event.finished_unasked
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

    record_contact(context, node)
    _update_attempt(context.job, event)
    _record_cleanup(context, event)
    # Note the data files that the ranks append to, because a restart could append the same data again.
    record_appended(context.job, event.attempt, event.node, event.appended)
    _record_store_port(context, event)
    _update_completed_step(context.job, node)
    return node


def _update_attempt(job: Job, event: NodeHeard) -> None:
    """Copy what a node's report says about the latest attempt to that attempt's record."""
    current = job.latest_attempt
    if current is None:
        return

    assignment = current.assignment_of(event.node)
    # The agent that was given this attempt is still there.
    if assignment is not None and assignment.boot == event.boot:
        current.missing_since_launch = tuple(name for name in current.missing_since_launch if name != event.node)
        current.near_memory_limit.pop(event.node, None)
        # If the node is lost after such a report, the loss is taken for an OOM kill of its container. That does not
        # apply if the node has announced that it is leaving, as at a preemption.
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


def _record_cleanup(context: EventContext, event: NodeHeard) -> None:
    """Record what the node's ranks do in the script's own cleanup, and that its agent has ended that."""
    current = context.job.latest_attempt
    if current is None or current.assignment_of(event.node) is None:
        return
    is_current = event.attempt == current.number
    current.block_tally.update(event.node, event.blocks if is_current else NO_BLOCKS)
    if is_current and event.cleanup_cut and not current.cleanup_cut:
        current.cleanup_cut = event.cleanup_cut
        context.record("cleanup-ended", attempt=current.number, node=event.node, why=event.cleanup_cut)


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
    """Record the port of torch's rendezvous store. The first node chooses it, and another if that was in use."""
    current = context.job.latest_attempt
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
    current = job.latest_attempt
    if current is None or reporter.step <= current.completed:
        return
    # "ahead" only labels this question, so that the next search can begin at the node that was behind.
    if all_members_satisfy(
        job, "ahead", lambda other: other.attempt == current.number and other.step > current.completed
    ):
        current.completed = min(job.nodes[name].step for name in current.nodes)
        current.last_step = max(current.last_step or 0, current.completed)
