"""Allocates shared nodes to jobs, first come first served.

This is the only code that arbitrates between jobs, and it is stateless. It offers nodes, and each job's state machine
decides whether to use them. No resource is offered to two jobs, so two jobs can never start on it.

`Devices` are the indexes of a job's GPUs on one node, or None for all of them.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from zrun.core.strings.formatting import format_list
from zrun.decisions.scheduling.capacity import Devices, FreeCapacity, NodeCapacity
from zrun.spec.job import Resources

MAX_REASONS: Final = 4
UNREACHABLE: Final = "is unreachable"


@dataclass(frozen=True, slots=True)
class ResourceRequest:
    """What a job needs, and which nodes it has already."""

    job: str
    need: Resources
    """The resources needed on each node."""
    min_nodes: int
    max_nodes: int
    is_waiting_for_nodes: bool
    """The job has no active attempt and is waiting for nodes."""
    nodes_in_use: Mapping[str, Devices] = field(default_factory=dict)
    """The nodes that the job occupies. It keeps them as long as it may have live processes there."""
    offered_nodes: Mapping[str, Devices] = field(default_factory=dict)
    """Unused nodes from the previous offer, which the job keeps unless an earlier job needs them."""
    spares: int = 0
    exclusion_reason: Callable[[str], str] = lambda _node: ""
    """Returns why the job's placement rules exclude a node, or ""."""
    nodes_to_replace: frozenset[str] = frozenset()
    """Nodes in `nodes_in_use` that must be replaced, because they have unkillable processes or were lost."""


@dataclass(frozen=True, slots=True)
class JobAllocation:
    """The nodes that a job may use and, if they are too few, the reason."""

    nodes: dict[str, Devices]
    why: str = ""


def allocate(
    capacities: Sequence[NodeCapacity], requests: Sequence[ResourceRequest], absent_nodes: Sequence[str] = ()
) -> dict[str, JobAllocation]:
    """Return each job's allocation. `requests` must be in submission order. `absent_nodes` only explain a wait."""
    return _Allocator(capacities, requests, absent_nodes).run()


class _Allocator:
    """One pass over all jobs' requests, in the order of submission.

    It begins with what the jobs occupy. Each job without an attempt then gets at least its minimum, or waits. The first
    that waits gets a reservation, so that smaller jobs cannot starve it. Only if none waits are further nodes offered
    for growth and as spares.
    """

    def __init__(
        self, capacities: Sequence[NodeCapacity], requests: Sequence[ResourceRequest], absent_nodes: Sequence[str]
    ) -> None:
        self._capacities = capacities
        self._absent_nodes = absent_nodes
        self._requests = requests
        self._remaining = {capacity.node: FreeCapacity.of(capacity) for capacity in capacities}
        """What is still free on each node."""
        for request in requests:
            _deduct_occupied(request, self._remaining)
        self._nodes_by_job = {request.job: dict(request.nodes_in_use) for request in requests}
        """The nodes that each job has been given so far."""
        self._reservation: _Reservation | None = None
        """The reservation of the first waiting job."""

    def run(self) -> dict[str, JobAllocation]:
        waiting = []
        for request in self._requests:
            if request.is_waiting_for_nodes:
                has_enough_nodes = self._try_allocate(request)
                if not has_enough_nodes:
                    waiting.append(request)

        if not waiting:
            for request in self._requests:
                self._grant(request, request.max_nodes + request.spares)
        elif len(waiting) == 1:  # offer a partial allocation, so that the job can report what is missing
            self._grant(waiting[0], waiting[0].max_nodes)

        why = {request.job: self._explain_wait(request) for request in waiting}
        return {job: JobAllocation(nodes, why.get(job, "")) for job, nodes in self._nodes_by_job.items()}

    def _try_allocate(self, request: ResourceRequest) -> bool:
        """Allocate at least the job's minimum or nothing.

        The first job that must wait for others gets a reservation.
        """
        held_nodes = [
            node
            for node in self._nodes_by_job[request.job]
            if node in self._remaining and node not in request.nodes_to_replace
        ]
        free_nodes = self._eligible_nodes(request)
        if len(held_nodes) + len(free_nodes) >= request.min_nodes:
            self._grant(request, request.max_nodes, free_nodes)
            return True

        if self._reservation is None:
            later = self._requests[self._requests.index(request) + 1 :]
            reservation = _Reservation(request, self._capacities, later)
            self._reservation = reservation if reservation.is_satisfiable else None
        return False

    def _eligible_nodes(self, request: ResourceRequest) -> list[str]:
        """Return eligible nodes: previous offers first, then partly used nodes so that empty ones stay free."""
        job_nodes = self._nodes_by_job[request.job]
        eligible_nodes = [
            node
            for node, remaining in self._remaining.items()
            if not remaining.is_exclusive and node not in job_nodes and not self._obstacle(request, remaining)
        ]
        return sorted(
            eligible_nodes, key=lambda node: (node not in request.offered_nodes, not self._remaining[node].jobs, node)
        )

    def _obstacle(self, request: ResourceRequest, remaining: FreeCapacity) -> str:
        """Return why the job cannot have the node whose free capacity is `remaining`, or ""."""
        node = remaining.capacity.node
        return (
            remaining.capacity.unavailable_reason
            or remaining.describe_shortage(request.need)
            or request.exclusion_reason(node)
            or (self._reservation.forbids(request, node) if self._reservation is not None else "")
        )

    def _grant(self, request: ResourceRequest, node_limit: int, free: Sequence[str] | None = None) -> None:
        """Give the job free nodes until it has `node_limit` usable ones. Prefer the GPUs of an earlier offer."""
        job_nodes = self._nodes_by_job[request.job]
        # These nodes stay with the job, but do not count as usable.
        node_limit += len(request.nodes_to_replace)
        if len(job_nodes) >= node_limit:
            return

        if free is None:
            free = self._eligible_nodes(request)
        for node in free:
            if len(job_nodes) >= node_limit:
                return
            remaining = self._remaining[node]
            if self._reservation is not None and self._reservation.forbids(request, node):
                continue  # the nodes just taken have made this one necessary for the reservation

            offered_devices = request.offered_nodes.get(node)
            devices: Devices = None
            if offered_devices is not None and set(offered_devices) <= set(remaining.free_gpus):
                devices = offered_devices
            # `take` deducts the job's needs from the node, and chooses the GPUs if `devices` is None.
            job_nodes[node] = remaining.take(request.job, request.need, devices)
            if self._reservation is not None:
                self._reservation.record_allocation(request, node)

    def _explain_wait(self, request: ResourceRequest) -> str:
        """Name the nodes that the job lacks, grouped by what keeps it off them. Those that it rules out come last."""
        obstacles = {node: UNREACHABLE for node in self._absent_nodes if not request.exclusion_reason(node)}
        ruled_out = {}
        for node, remaining in self._remaining.items():
            if node in self._nodes_by_job[request.job]:
                continue
            if exclusion_reason := request.exclusion_reason(node):
                ruled_out[node] = exclusion_reason
            else:
                obstacles[node] = self._obstacle(request, remaining) or "is free"

        by_obstacle: dict[str, list[str]] = {}
        for node, obstacle in (obstacles | ruled_out).items():
            by_obstacle.setdefault(obstacle, []).append(node)
        groups = list(by_obstacle.items())
        clauses = [f"{_name_nodes(nodes)} {obstacle}" for obstacle, nodes in groups[:MAX_REASONS]]
        if unnamed := sum(len(nodes) for _, nodes in groups[MAX_REASONS:]):
            clauses.append(f"see `zrun ls --nodes` for {unnamed} more")
        return "; ".join(clauses)


def _name_nodes(nodes: Sequence[str]) -> str:
    """Name the nodes as the subject of a verb in the singular."""
    return nodes[0] if len(nodes) == 1 else f"each of {format_list(sorted(nodes), 3)}"


class _Reservation:
    """The first waiting job's reservation. Later jobs may take only what leaves it enough once earlier jobs end.

    For example, job A runs on two of four nodes, and job B waits for three. A later job may take one of the two free
    nodes, since three remain for B when A ends. The other free node is then reserved.

    `_free_later` is the capacity as it will be once the earlier jobs have ended: only later jobs are deducted.
    """

    def __init__(
        self, request: ResourceRequest, capacities: Sequence[NodeCapacity], later: Sequence[ResourceRequest]
    ) -> None:
        self._waiting = request
        # A node that is only briefly unavailable counts too, because the job is going to wait anyway.
        self._free_later = {
            capacity.node: FreeCapacity.of(capacity)
            for capacity in capacities
            if capacity.is_expected_back or not capacity.unavailable_reason
        }

        self._fitting_if_empty = self._fitting_nodes()
        """The nodes on which the job would fit if they were empty."""
        for later_request in later:
            _deduct_occupied(later_request, self._free_later)
        self._still_fitting = self._fitting_nodes()
        """The nodes on which it fits beside the later jobs."""

        # If those are too few, the job must also wait for some later jobs. Choose the nodes with the fewest of them.
        shortfall = max(0, request.min_nodes - len(self._still_fitting))
        occupied_nodes = sorted(
            self._fitting_if_empty - self._still_fitting, key=lambda node: (len(self._free_later[node].jobs), node)
        )
        self._awaited = set(occupied_nodes[:shortfall])
        """Needed nodes that later jobs already occupy. No further job may start on them."""

    def _fitting_nodes(self) -> set[str]:
        request = self._waiting
        return {
            node
            for node, remaining in self._free_later.items()
            if node not in request.nodes_to_replace
            and not remaining.describe_shortage(request.need)
            and not request.exclusion_reason(node)
        }

    @property
    def is_satisfiable(self) -> bool:
        """Whether the job fits once all others have ended. If not, it does not hold up later jobs."""
        return len(self._fitting_if_empty) >= self._waiting.min_nodes

    def forbids(self, request: ResourceRequest, node: str) -> str:
        """Return why this request may not take the node, or "" if it may."""
        if request.job == self._waiting.job:
            return ""
        reason = f"is reserved for {self._waiting.job}, which was submitted first"
        if node in self._awaited:
            return reason
        has_nodes_to_spare = len(self._still_fitting) > self._waiting.min_nodes
        if node not in self._still_fitting or has_nodes_to_spare:
            return ""

        # The waiting job cannot spare this node. Try on a copy whether both jobs would fit on it.
        remaining = self._free_later[node]
        trial = FreeCapacity(
            remaining.capacity,
            list(remaining.free_gpus),
            remaining.memory_bytes,
            remaining.shm_bytes,
            remaining.jobs,
            remaining.is_exclusive,
        )
        trial.take(request.job, request.need)
        return reason if trial.describe_shortage(self._waiting.need) else ""

    def record_allocation(self, request: ResourceRequest, node: str) -> None:
        """Deduct what a later job has just been given on `node`."""
        if request.job != self._waiting.job and node in self._free_later:
            self._free_later[node].take(request.job, request.need)
            if self._free_later[node].describe_shortage(self._waiting.need):
                self._still_fitting.discard(node)


def _deduct_occupied(request: ResourceRequest, remaining: Mapping[str, FreeCapacity]) -> None:
    for node, devices in request.nodes_in_use.items():
        if node in remaining:
            remaining[node].take(request.job, request.need, devices)
