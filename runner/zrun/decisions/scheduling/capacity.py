"""Accounts for the GPUs, memory and shared memory of a node that several jobs share.

A job without `resources` gets its nodes exclusively, and one without `resources.gpus` gets all their GPUs, because its
usage cannot be predicted.
"""

from dataclasses import dataclass, field
from typing import Final

from zrun.spec.job import Resources

Devices = tuple[int, ...] | None
"""GPU indexes on a node. None means exclusive use of all its GPUs."""
WHOLE_NODE: Final = Resources()
"""The request of a job that sets no `resources`."""
GIB: Final = 1 << 30


@dataclass(frozen=True, slots=True)
class NodeCapacity:
    """A node's total capacity. A memory size of 0 is unknown and is not enforced."""

    node: str
    gpus: int = 0
    memory_bytes: int = 0
    shm_bytes: int = 0
    unavailable_reason: str = ""
    """Words that follow the node's name, such as "is unreachable". Empty if jobs may start there now."""
    is_expected_back: bool = False
    """The node is only briefly unavailable, so it may still be reserved for a waiting job."""


@dataclass(slots=True)
class FreeCapacity:
    """A node's unallocated capacity."""

    capacity: NodeCapacity
    free_gpus: list[int] = field(default_factory=list)
    """The indexes of the free GPUs."""
    memory_bytes: int = 0
    shm_bytes: int = 0
    jobs: tuple[str, ...] = ()
    is_exclusive: bool = False

    @classmethod
    def of(cls, capacity: NodeCapacity) -> "FreeCapacity":
        return cls(capacity, list(range(capacity.gpus)), capacity.memory_bytes, capacity.shm_bytes)

    def describe_shortage(self, need: Resources) -> str:
        """Return why the request does not fit, in words that follow the node's name, or "" if it does."""
        if self.jobs and (self.is_exclusive or need == WHOLE_NODE):
            return f"is in use by {', '.join(self.jobs)}"

        shortages: list[str] = []
        # Without `resources.gpus`, the job needs all of the node's GPUs.
        if need.gpus is None and len(self.free_gpus) < self.capacity.gpus:
            shortages.append(f"GPUs in use by {', '.join(self.jobs)}, and resources.gpus is not set")
        elif need.gpus is not None and need.gpus > len(self.free_gpus):
            shortages.append(f"{len(self.free_gpus)} of {self.capacity.gpus} GPUs free, {need.gpus} requested")

        for name, requested, total, left in (
            ("memory", need.memory_bytes, self.capacity.memory_bytes, self.memory_bytes),
            ("shared memory", need.shm_bytes, self.capacity.shm_bytes, self.shm_bytes),
        ):
            if requested and total and requested > left:
                shortages.append(f"{left / GIB:.4g} GiB of {name} left, {requested / GIB:.4g} requested")
        return f"has {', and '.join(shortages)}" if shortages else ""

    def take(self, job: str, need: Resources, devices: Devices = None) -> Devices:
        """Allocate resources to a job and return its GPUs, or None for all. A running job passes its `devices`."""
        if devices is None and need.gpus is not None:
            devices = tuple(self.free_gpus[: need.gpus])
        self.free_gpus = [] if devices is None else [index for index in self.free_gpus if index not in devices]
        self.memory_bytes -= need.memory_bytes or 0
        self.shm_bytes -= need.shm_bytes or 0
        self.is_exclusive = self.is_exclusive or need == WHOLE_NODE
        self.jobs = (*self.jobs, job)
        return devices
