"""What the ranks exchange each time they try a snapshot, so that they all compute the same schedule (cadence.py).

A snapshot is copied into a *slot* of host memory, which a thread first allocates, and then pins for fast copies. On
several nodes, the agents then send a *mirror* of it to another node.
"""

from dataclasses import dataclass
from enum import IntEnum


class SlotState(IntEnum):
    """What a thread is still doing to the slot that is written next. The job's state is the largest of any rank."""

    READY = 0
    PINNING = 1
    ALLOCATING = 2


@dataclass(frozen=True, slots=True)
class Measurements:
    """The worst values over all ranks."""

    step_s: float
    cost_s: float | None = None
    """The cost of the previous snapshot, without allocation. None if there was none, or it failed."""
    node_bytes: float = 0
    overlapped_s: float = 0.0
    """If the previous snapshot was copied while the next step ran, the time until it was complete."""
    torn: bool = False
    """Such an overlapped copy had to be discarded. Later snapshots block the training instead."""
    trained_s: float = 0.0
    """The time since the first step began."""
    spent_s: float = 0.0
    """How much of that time all snapshots together have taken, without allocation."""
    steps_left: float = 0
    """0 if the training's length is unknown."""
    earlier_s: float = 0.0
    """What snapshots have taken of the process's earlier trainings."""
    mirror_wait_s: float = 0.0
    """How much longer the agents need for the previous snapshot's mirrors, at least."""
    slot: SlotState = SlotState.READY
    is_mirror_behind: bool = False
    """Some node has a mirror only of the older of the two snapshots."""
