"""Measures the fraction of time that each rank spends in collectives.

In synchronous training all ranks have the same step time, so the straggler is the one that waits least. A rank whose
collectives run on a GPU measures the fraction itself (worker/collectives/device_waits.py).
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from zrun.core.ipc.heartbeat_reader import HeartbeatState

STEPS: Final = 10
"""The minimum number of steps in a window."""
SECONDS: Final = 1.0
"""The minimum duration of a window."""


@dataclass(frozen=True, slots=True)
class _Moment:
    completed: int
    at: float
    waited_s: float


class WaitShares:
    """Tracks the wait fractions of one attempt's local ranks."""

    def __init__(self) -> None:
        self._began: dict[int, _Moment] = {}
        self._shares: dict[int, float | None] = {}

    def record(self, heartbeats: Mapping[int, HeartbeatState], now: float) -> None:
        """Record a sample at the monotonic time `now`."""
        for rank, heartbeat in heartbeats.items():
            if not heartbeat.completed or not heartbeat.coll_seq:
                continue
            if heartbeat.device_wait:
                self._shares[rank] = heartbeat.device_wait - 1.0 if heartbeat.device_wait > 0 else None
                continue
            here = _Moment(heartbeat.completed, now, _waited(heartbeat, now))
            before = self._began.get(rank)
            if before is None or before.waited_s > here.waited_s + SECONDS:
                self._began[rank] = here
            elif here.completed - before.completed >= STEPS and here.at - before.at >= SECONDS:
                share = (here.waited_s - before.waited_s) / (here.at - before.at)
                self._shares[rank], self._began[rank] = min(1.0, max(0.0, share)), here

    def fraction(self, rank: int) -> float | None:
        """Return the fraction (0 to 1) for the latest complete window, or None before the first."""
        return self._shares.get(rank)


def _waited(heartbeat: HeartbeatState, now: float) -> float:
    """Return the total wait, including the current collective unless it is a reduce-scatter, whose end may
    be missed.
    """
    inside = heartbeat.in_collective and not heartbeat.coll_op.startswith("reduce_scatter")
    return heartbeat.wait_s + (max(0.0, now - heartbeat.coll_entered_at) if inside else 0.0)
