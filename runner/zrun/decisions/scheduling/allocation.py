"""Allocates shared nodes to jobs, first come first served.

This is the only code that arbitrates between jobs, and it is stateless. It offers nodes, and each job's state machine
decides whether to use them. No resource is offered to two jobs, so two jobs can never start on it.

A *claim* here is a job's `ResourceRequest`. `Devices` are the indexes of its GPUs on one node, or None for all of them.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from zrun.core.strings.formatting import format_list
from zrun.decisions.scheduling.capacity import Devices, FreeCapacity, NodeCapacity
from zrun.spec.job import Resources

MAX_REASONS: Final = 4


@dataclass(frozen=True, slots=True)
class ResourceRequest:
    """What a job needs, and which nodes it has already."""

    job: str
    need: Resources
    """The resources needed on each node."""
    least: int
    most: int
    """`least` and `most` are the job's range of nodes."""
    hungry: bool
    """The job has no active attempt and is waiting for nodes."""
    settled: Mapping[str, Devices] = field(default_factory=dict)
    """The nodes that the job occupies. It keeps them as long as it may have live processes there."""
    offered: Mapping[str, Devices] = field(default_factory=dict)
    """Unused nodes from the previous offer, which the job keeps unless an earlier job needs them."""
    spares: int = 0
    unwanted: Callable[[str], str] = lambda _node: ""
    """Returns why the job's placement rules exclude a node, or ""."""
    spoiled: frozenset[str] = frozenset()
    """Nodes in `settled` that must be replaced because they have unkillable processes."""


@dataclass(frozen=True, slots=True)
class JobAllocation:
    """The nodes that a job may use and, if they are too few, the reason."""

    nodes: dict[str, Devices]
    why: str = ""


def allocate(capacities: Sequence[NodeCapacity], claims: Sequence[ResourceRequest]) -> dict[str, JobAllocation]:
    """Return each job's allocation. `claims` must be in submission order."""
    return _Allocator(capacities, claims).run()


class _Allocator:
    """One pass over all jobs' requests, in the order of submission.

    It begins with what the jobs occupy. Each job without an attempt then gets at least its minimum, or waits. The first
    that waits gets a reservation, so that smaller jobs cannot starve it. Only if none waits are further nodes offered
    for growth and as spares.
    """

    def __init__(self, capacities: Sequence[NodeCapacity], claims: Sequence[ResourceRequest]) -> None:
        self._capacities = capacities
        self._claims = claims
        self._left = {capacity.node: FreeCapacity.of(capacity) for capacity in capacities}
        """What is still free on each node."""
        for claim in claims:
            _deduct_occupied(claim, self._left)
        self._nodes_by_job = {claim.job: dict(claim.settled) for claim in claims}
        """The nodes that each job has been given so far."""
        self._reservation: _Reservation | None = None
        """The reservation of the first waiting job."""

    def run(self) -> dict[str, JobAllocation]:
        # `_try_allocate` also grants the nodes, so each job sees only what the earlier jobs have left.
        waiting = [claim for claim in self._claims if claim.hungry and not self._try_allocate(claim)]
        if not waiting:
            for claim in self._claims:
                self._grant(claim, claim.most + claim.spares)
        elif len(waiting) == 1:  # offer a partial allocation, so that the job can report what is missing
            self._grant(waiting[0], waiting[0].most)

        why = {claim.job: self._explain_wait(claim) for claim in waiting}
        return {job: JobAllocation(nodes, why.get(job, "")) for job, nodes in self._nodes_by_job.items()}

    def _try_allocate(self, claim: ResourceRequest) -> bool:
        """Allocate at least the job's minimum or nothing.

        The first job that must wait for others gets a reservation.
        """
        held_nodes = [
            node for node in self._nodes_by_job[claim.job] if node in self._left and node not in claim.spoiled
        ]
        free_nodes = self._eligible_nodes(claim)
        if len(held_nodes) + len(free_nodes) >= claim.least:
            self._grant(claim, claim.most, free_nodes)
            return True

        if self._reservation is None:
            later = self._claims[self._claims.index(claim) + 1 :]
            reservation = _Reservation(claim, self._capacities, later)
            self._reservation = reservation if reservation.is_satisfiable else None
        return False

    def _eligible_nodes(self, claim: ResourceRequest) -> list[str]:
        """Return eligible nodes: previous offers first, then partly used nodes so that empty ones stay free."""
        job_nodes = self._nodes_by_job[claim.job]
        # A node is `alone` if one job has exclusive use of it.
        eligible_nodes = [
            node
            for node, left in self._left.items()
            if not left.alone and node not in job_nodes and not self._obstacle(claim, left)
        ]
        return sorted(eligible_nodes, key=lambda node: (node not in claim.offered, not self._left[node].jobs, node))

    def _obstacle(self, claim: ResourceRequest, left: FreeCapacity) -> str:
        """Return why the job cannot have the node whose free capacity is `left`, or ""."""
        node = left.capacity.node
        return (
            left.capacity.closed
            or left.lacks(claim.need)
            or claim.unwanted(node)
            or (self._reservation.forbids(claim, node) if self._reservation is not None else "")
        )

    def _grant(self, claim: ResourceRequest, most: int, free: Sequence[str] | None = None) -> None:
        """Give the job free nodes until it has `most` usable ones. It keeps the GPUs of an earlier offer if it can."""
        job_nodes = self._nodes_by_job[claim.job]
        # Nodes with unkillable processes stay with the job, but do not count as usable.
        most += len(claim.spoiled)
        if len(job_nodes) >= most:
            return

        if free is None:
            free = self._eligible_nodes(claim)
        for node in free:
            if len(job_nodes) >= most:
                return
            left = self._left[node]
            if self._reservation is not None and self._reservation.forbids(claim, node):
                continue  # the nodes just taken have made this one necessary for the reservation

            offered_devices = claim.offered.get(node)
            devices: Devices = None
            if offered_devices is not None and set(offered_devices) <= set(left.free):
                devices = offered_devices
            # `take` deducts the job's needs from the node, and chooses the GPUs if `devices` is None.
            job_nodes[node] = left.take(claim.job, claim.need, devices)
            if self._reservation is not None:
                self._reservation.record_allocation(claim, node)

    def _explain_wait(self, claim: ResourceRequest) -> str:
        """Explain why suitable nodes are unavailable to the job, grouped by reason."""
        by_reason: dict[str, list[str]] = {}
        for node, left in self._left.items():
            if node not in self._nodes_by_job[claim.job] and not claim.unwanted(node):
                by_reason.setdefault(self._obstacle(claim, left) or "free, but not enough", []).append(node)
        reasons = [f"{format_list(nodes, 3)}: {why}" for why, nodes in list(by_reason.items())[:MAX_REASONS]]
        return "; ".join(reasons)


class _Reservation:
    """The first waiting job's reservation. Later jobs may take only what leaves it enough once earlier jobs end.

    For example, job A runs on two of four nodes, and job B waits for three. A later job may take one of the two free
    nodes, since three remain for B when A ends. The other free node is then reserved.

    `_left` is therefore the capacity as it will be once the earlier jobs have ended: only later jobs are deducted.
    """

    def __init__(
        self, claim: ResourceRequest, capacities: Sequence[NodeCapacity], later: Sequence[ResourceRequest]
    ) -> None:
        self._claim = claim
        # A `closed` node accepts no job now. It still counts if it is `returning`, that is, only briefly unavailable.
        self._left = {
            capacity.node: FreeCapacity.of(capacity)
            for capacity in capacities
            if capacity.returning or not capacity.closed
        }

        self._fitting_if_empty = self._usable_nodes()
        """The nodes on which the job would fit if they were empty."""
        for later_claim in later:
            _deduct_occupied(later_claim, self._left)
        self._still_fitting = self._usable_nodes()
        """The nodes on which it fits beside the later jobs."""
        occupied_nodes = sorted(
            self._fitting_if_empty - self._still_fitting, key=lambda node: (len(self._left[node].jobs), node)
        )
        self._awaited = set(occupied_nodes[: max(0, claim.least - len(self._still_fitting))])
        """Needed nodes that later jobs already occupy. No further job may start on them."""

    def _usable_nodes(self) -> set[str]:
        claim = self._claim
        return {
            node
            for node, left in self._left.items()
            if node not in claim.spoiled and not left.lacks(claim.need) and not claim.unwanted(node)
        }

    @property
    def is_satisfiable(self) -> bool:
        """Whether the job fits once all others have ended. If not, it does not hold up later jobs."""
        return len(self._fitting_if_empty) >= self._claim.least

    def forbids(self, claim: ResourceRequest, node: str) -> str:
        """Return why this request may not take the node, or "" if it may."""
        if claim.job != self._claim.job and node in self._awaited:
            return f"reserved for {self._claim.job}, which was submitted first"
        if (
            claim.job == self._claim.job
            or node not in self._still_fitting
            or len(self._still_fitting) > self._claim.least
        ):
            return ""

        # The waiting job cannot spare this node. Try on a copy whether both jobs would fit on it.
        left = self._left[node]
        trial = FreeCapacity(left.capacity, list(left.free), left.memory_bytes, left.shm_bytes, left.jobs, left.alone)
        trial.take(claim.job, claim.need)
        return f"reserved for {self._claim.job}, which was submitted first" if trial.lacks(self._claim.need) else ""

    def record_allocation(self, claim: ResourceRequest, node: str) -> None:
        """Deduct what a later job has just been given on `node`."""
        if claim.job != self._claim.job and node in self._left:
            self._left[node].take(claim.job, claim.need)
            if self._left[node].lacks(self._claim.need):
                self._still_fitting.discard(node)


def _deduct_occupied(claim: ResourceRequest, left: Mapping[str, FreeCapacity]) -> None:
    for node, devices in claim.settled.items():
        if node in left:
            left[node].take(claim.job, claim.need, devices)
