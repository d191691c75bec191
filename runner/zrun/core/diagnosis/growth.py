"""Describes the steady growth of something that a job can run out of. The detector is zrun.agent.decisions.growth."""

from dataclasses import asdict, dataclass
from typing import Any, Final

from zrun.core.compat import StrEnum
from zrun.core.strings.formatting import format_duration, format_ranks, format_size


class Resource(StrEnum):
    """What can run out. The node's processes share the first two, and each has its own limit for the others."""

    HOST_MEMORY = "host-memory"
    SHM = "shm"
    GPU_MEMORY = "gpu-memory"
    OPEN_FILES = "open-files"
    ADDRESS_SPACE = "address-space"
    MAPPINGS = "mappings"


class Role(StrEnum):
    """The processes of a rank."""

    RANK = "rank"
    LOADER = "loader"
    CHILD = "child"


_NAMES: Final = {
    Resource.HOST_MEMORY: "host memory",
    Resource.SHM: "use of /dev/shm",
    Resource.GPU_MEMORY: "GPU memory",
    Resource.OPEN_FILES: "number of open files",
    Resource.ADDRESS_SPACE: "address space",
    Resource.MAPPINGS: "number of memory mappings",
}
_COUNTED: Final = frozenset({Resource.OPEN_FILES, Resource.MAPPINGS})
"""The resources that are measured as a count. The others are measured in bytes."""
_OWNERS: Final = {Role.RANK: "", Role.LOADER: "the loader workers of ", Role.CHILD: "the child processes of "}
_KEPT_BATCHES: Final = "tensors kept from a DataLoader's workers (keep a .clone() instead)"
_USUAL_CAUSES: Final = {
    Resource.HOST_MEMORY: "a list or a cache that keeps something from every step",
    Resource.SHM: f"files left in /dev/shm, or {_KEPT_BATCHES}",
    Resource.GPU_MEMORY: "tensors kept from every step, such as a loss or an output without .item() or .cpu()",
    Resource.OPEN_FILES: f"files that are never closed, or {_KEPT_BATCHES}",
    Resource.ADDRESS_SPACE: "a list or a cache that keeps something from every step",
    Resource.MAPPINGS: f"mapped files that are never closed, or {_KEPT_BATCHES}",
}
_USUAL_CAUSES_IN_LOADER: Final = {
    Resource.OPEN_FILES: "files that the dataset opens and never closes",
    Resource.HOST_MEMORY: "a cache in the dataset, or a large Python list or dict, which each worker gradually copies",
    Resource.ADDRESS_SPACE: "a cache in the dataset",
}


def advise_on(resource: Resource, role: Role = Role.RANK) -> str:
    """Name what usually makes the resource grow."""
    in_loader = _USUAL_CAUSES_IN_LOADER.get(resource) if role is Role.LOADER else None
    return f"look for {in_loader or _USUAL_CAUSES[resource]}"


@dataclass(frozen=True, slots=True)
class Growth:
    """One resource's steady growth on one node. Journals store it, as part of a Failure."""

    resource: Resource
    node: str
    ranks: tuple[int, ...]
    """The ranks that grow, or none if no process of the job holds what is added."""
    role: Role
    pid: int
    """The process that holds the most, or 0."""
    per_s: float
    """The growth per second, in bytes or as a count. For a shared resource, it covers all of the node's ranks."""
    lasted_s: float
    room: int
    """How much was left below the limit at the last measurement."""
    limit: int
    limit_name: str
    """Where the limit comes from, such as `ulimit -n`."""
    exhausted: bool = False
    """The limit was reached, as far as sampling can tell."""
    across_steps: bool = True
    """False if all of the growth happened between two steps, as in one evaluation."""

    def to_dict(self) -> dict[str, Any]:
        return asdict(self)

    @classmethod
    def from_dict(cls, value: dict[str, Any]) -> "Growth":
        """Raises KeyError, ValueError or TypeError for invalid input."""
        arguments = {name: value[name] for name in cls.__dataclass_fields__ if name in value}
        arguments["resource"] = Resource(arguments["resource"])
        arguments["role"] = Role(arguments["role"])
        arguments["ranks"] = tuple(arguments["ranks"])
        return cls(**arguments)

    @property
    def left_s(self) -> float:
        return self.room / self.per_s

    def describe_forecast(self) -> str:
        """`the host memory of rank 1 (pid 7) grows by 2.0 GiB per hour, and at this rate reaches the limit of …`."""
        if self.left_s < 1:  # the job may have failed by the time that this is shown
            return f"{self._subject()} has grown by {self._rate()}, and is at or near {self._limit()}"
        return (
            f"{self._subject()} grows by {self._rate()}, and at this rate reaches {self._limit()} "
            f"in about {format_duration(self.left_s)}"
        )

    def describe_history(self) -> str:
        """`the host memory of rank 1 (pid 7) grew by 2.0 GiB per hour for 5h 10m, up to the limit of …`."""
        how_far = "up to" if self.exhausted else "towards"
        return (
            f"{self._subject()} grew by {self._rate()} for {format_duration(self.lasted_s)}, {how_far} {self._limit()}"
        )

    def advice(self) -> str:
        return advise_on(self.resource, self.role)

    def _subject(self) -> str:
        name = _NAMES[self.resource]
        if not self.ranks:
            return f"the {name} on node {self.node}"
        pid = f" (pid {self.pid})" if self.pid and len(self.ranks) == 1 else ""
        preposition = "by" if self.resource is Resource.SHM else "of"
        return f"the {name} {preposition} {_OWNERS[self.role]}{format_ranks(self.ranks)}{pid}"

    def _rate(self) -> str:
        """Use the shortest unit of time in which the amount is worth reading."""
        readable_amount = 10 if self.resource in _COUNTED else 1 << 20
        for unit, seconds in (("second", 1), ("minute", 60)):
            if self.per_s * seconds >= readable_amount:
                return f"{self._amount(self.per_s * seconds)} per {unit}"
        return f"{self._amount(self.per_s * 3600)} per hour"

    def _limit(self) -> str:
        return f"the limit of {self._amount(self.limit)} ({self.limit_name})"

    def _amount(self, amount: float) -> str:
        return f"{amount:,.0f}" if self.resource in _COUNTED else format_size(amount)
