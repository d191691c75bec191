"""Answers questions about a job's nodes, above all whether their workers are certainly gone.

A job may restart only once every *member*, a node of its latest attempt, is *down*. Normally a node reports that its
workers have ended. Such a report counts only while it is `fresh`, which ends if, say, the coordinator restarts.

A node may instead be `silent`: its lease has expired without contact (silence.py). If its agent must have stopped the
workers by then, the node is *lost*, and so down too.
"""

from collections.abc import Callable, Iterable
from itertools import chain, islice
from typing import Final

from zrun.decisions.job.state import Job, Member
from zrun.decisions.scheduling.capacity import Devices
from zrun.decisions.transitions import ACTIVE_STAGES, Stage
from zrun.wire.report import Doing

_MAX_DESCRIBED: Final = 8
DEAD: Final = frozenset({Doing.IDLE, Doing.FINISHED})
"""Node states in which no process of the job is alive."""


def members(job: Job) -> list[Member]:
    """Return the nodes of the latest attempt in node rank order."""
    return [job.nodes[name] for name in job.latest_attempt.nodes] if job.latest_attempt is not None else []


def is_member(job: Job, node: str) -> bool:
    """Return whether the node is part of the latest attempt."""
    return job.latest_attempt is not None and job.latest_attempt.assignment_of(node) is not None


def all_down(job: Job) -> bool:
    """Return whether all workers are gone."""
    return all_members_satisfy(job, "down", lambda node: is_down(job, node))


def is_down(job: Job, node: Member) -> bool:
    """Return whether it is certain that no process of the latest attempt runs, or will run, on the node."""
    if is_lost(job, node):
        return True
    if job.latest_attempt is None:
        return False
    has_current_report = node.fresh and not node.silent
    if not has_current_report or node.doing not in DEAD:
        return False
    assignment = job.latest_attempt.assignment_of(node.name)
    # An agent that has restarted, and so has another `boot`, is no longer part of the attempt.
    if assignment is None or node.boot != assignment.boot:
        return True
    # The idle agent must have `seen` the attempt's order. Otherwise it may still receive it and start ranks.
    return node.seen >= job.latest_attempt.number


def is_lost(job: Job, node: Member) -> bool:
    """Return whether the node is silent and the job may continue without it."""
    if not node.silent or job.latest_attempt is None or job.spec is None:
        return False
    # A `fenced` node was in an allocation that the scheduler has killed. With `restart.fence: lease` or
    # `zrun stop --now`, the user has accepted silence as proof.
    if node.fenced or job.spec.restart.fence == "lease" or (job.pending_stop is not None and job.pending_stop.by_force):
        return True
    if is_unacknowledged(job, node):
        return True
    # A single node never stops its ranks for lack of contact, so its silence proves nothing.
    # Nor does that of an `excused` node: all members are silent, and may still be training together.
    return len(job.latest_attempt.assignments) > 1 and not node.excused and not is_extended(job, node)


def is_extended(job: Job, node: Member) -> bool:
    """Return whether the node's ranks may still complete collectives, which extends its lease; see leases.py."""
    return job.latest_attempt is not None and not job.latest_attempt.down and node.name in job.latest_attempt.extended


def is_unacknowledged(job: Job, node: Member) -> bool:
    """Return whether this is the attempt's only node and it has not acknowledged the attempt.

    Until it does, a lease applies even though single-node jobs normally have none. Otherwise a node that died before
    receiving the attempt would block the job forever while other nodes are free.
    """
    current = job.latest_attempt
    # Only a coordinator that is `shared` by several jobs could start this one on another node.
    if not job.shared or current is None or len(current.assignments) > 1:
        return False
    assignment = current.assignment_of(node.name)
    # `seen` is the newest attempt whose order the agent has received.
    return assignment is not None and assignment.boot == node.boot and node.seen < current.number


def all_members_satisfy(job: Job, question: str, holds: Callable[[Member], bool]) -> bool:
    """Return whether `holds` is true of every node of the latest attempt.

    Each report asks this again. The search therefore begins at the node that last failed the same `question`, which
    makes a round of reports linear in the number of nodes, in whatever order they arrive.
    """
    if job.latest_attempt is None:
        return True
    nodes = job.latest_attempt.nodes
    laggards = job.latest_attempt.assignment_index.laggards
    first = laggards.get(question, 0)
    for node_rank in chain(range(first, len(nodes)), range(first)):
        if not holds(job.nodes[nodes[node_rank]]):
            laggards[question] = node_rank
            return False
    return True


def occupied_nodes(job: Job) -> dict[str, Devices]:
    """Return the nodes and devices where the job may have live processes, which no other job may use."""
    devices_by_node = _nodes_of_attempt(job)

    # Other nodes may still run an older attempt, or have processes that cannot be killed.
    for node in job.nodes.values():
        alive = node.doing not in DEAD or bool(node.stuck)
        if alive and node.name not in devices_by_node and not node.silent:
            devices_by_node[node.name] = node.devices
    return devices_by_node


def _nodes_of_attempt(job: Job) -> dict[str, Devices]:
    """The job keeps its nodes while it runs or writes a snapshot to disk, and afterwards until its workers are gone."""
    current = job.latest_attempt
    in_use = job.stage in ACTIVE_STAGES or job.stage is Stage.PERSISTING or job.is_handing_over
    if current is None or job.has_ended or (current.down and not in_use):
        return {}
    return {assignment.node: assignment.devices for assignment in current.assignments}


def unusable_nodes(job: Job, occupied: Iterable[str]) -> frozenset[str]:
    """Return those of the `occupied` nodes for which the job needs others.

    A stuck node has a process that cannot be killed. A node that an earlier attempt has lost counts as occupied again
    after each start of the coordinator, for a whole lease, and must not keep its replacement away for that long.
    """
    of_attempt = _nodes_of_attempt(job)
    nodes = (job.nodes[name] for name in occupied)
    return frozenset(node.name for node in nodes if node.stuck or not (node.fresh or node.name in of_attempt))


def unhealthy_members(job: Job) -> dict[str, str]:
    """Return the hardware problems that the nodes of the latest attempt report."""
    # This runs at every event, so a healthy job skips the search.
    nodes = job.nodes.values() if job.unhealthy else ()
    return {node.name: node.hardware_problem for node in nodes if node.hardware_problem and is_member(job, node.name)}


def describe_active_nodes(job: Job) -> list[str]:
    """Describe the nodes on which workers of the latest attempt may still be alive.

    This runs for every node's report, so listing all of them would make a restart quadratic in the number of nodes.
    """
    nodes = (job.nodes[name] for name in reversed(job.latest_attempt.nodes if job.latest_attempt is not None else ()))
    active = list(islice((node for node in nodes if not is_down(job, node)), _MAX_DESCRIBED + 1))
    if len(active) > _MAX_DESCRIBED:
        return [f"more than {_MAX_DESCRIBED} nodes"]
    return [_name_with_delay(node) for node in reversed(active)]


def _name_with_delay(node: Member) -> str:
    """Add the node's state only if that explains why it is waited for."""
    if node.silent or not node.fresh or node.doing is Doing.IDLE:
        return f"{node.name} ({_describe_state(node)})"
    return node.name


def is_stray(node: Member) -> bool:
    """Between attempts, return whether the node reports that it still runs one."""
    return node.fresh and not node.silent and node.doing not in DEAD


def describe_stray_nodes(job: Job) -> list[str]:
    """Describe the nodes that still run an attempt that has ended."""
    return [
        f"{node.name} ({_describe_state(node)}, attempt {node.attempt})"
        for node in job.nodes.values()
        if is_stray(node)
    ]


def _describe_state(node: Member) -> str:
    if node.silent:
        return "not responding; its workers may be alive"
    if not node.fresh:
        return "not reconnected yet"
    return "has not acknowledged the attempt yet" if node.doing is Doing.IDLE else node.doing.value
