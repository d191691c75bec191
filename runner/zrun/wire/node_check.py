"""The node check's request and reply, carried by `Examine` and `Examined`.

To find a faulty node, the coordinator has pairs of nodes run a short computation and an all-reduce.
"""

from typing import Final, Literal, get_args

import msgspec

STARTUP_S: Final = 120.0
"""The time allowed for importing torch, which does not count toward the check's timeout."""
CheckStage = Literal["startup", "compute", "all-reduce", "done"]
STAGES: Final[tuple[CheckStage, ...]] = get_args(CheckStage)


class PairCheck(msgspec.Struct, frozen=True):
    """Asks a node to compute and then all-reduce with a partner. The first of `addresses` hosts their TCPStore."""

    addresses: tuple[str, str]
    timeout_s: float
    port: int = 0
    """The port of the partner's store. If 0, this node hosts the store and reports its port before the outcome."""
    gpus: int = 0
    """Run one process on each of this many GPUs, or one on the CPU."""
    job: str = ""
    """Use this job's interpreter and environment."""
    devices: tuple[int, ...] | None = None
    """If set, only these GPUs are visible to the check."""
    report_reducing: bool = False
    """Also reply when all of the node's processes have entered the all-reduce."""


class CheckOutcome(msgspec.Struct, frozen=True):
    """The stage in which a node's check ended and, unless that is `done`, the reason."""

    stage: CheckStage
    error: str = ""
    bytes_per_s: int = 0
    """The pair's bandwidth, or 0 if it was not measured."""

    @property
    def progress(self) -> int:
        return STAGES.index(self.stage)

    def describe(self) -> str:
        return f"{self.stage}: {self.error[:300]}"
