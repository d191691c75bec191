"""Decides how long ranks under a lease may run while their agent is stalled. Pure: time is an argument.

A running agent enforces the lease itself. From a stall until the agent has renewed the lease again, the shim renews it
with the coordinator, and kills the ranks if that fails. A dead or partitioned node renews nothing, so it is still
replaced after one lease.

With a lease of 60 s, the shim takes over after 9 s without a message from the agent, and asks for a renewal every 12 s.
It kills the ranks 54 s after the last granted request, or once the agent has been silent for 60 s.
"""

import math
from typing import Final

MAX_PAUSE_S: Final = 35.0
"""A silent agent counts as dead after this long, or after a lease if that is longer. So it survives a 30 s pause."""
STALLED: Final = 0.15
"""The agent counts as stalled after this fraction of a lease without a message."""
RENEW: Final = 0.2
"""The fraction of a lease after which the shim asks for a renewal, or asks again."""
EXPIRE: Final = 0.9
"""The fraction of a lease after which the ranks are killed. The rest is reserved for doing that."""


class LeaseGuard:
    """Tracks when the lease began and when the agent last spoke. renewal.py calls it, and makes the requests."""

    def __init__(self, now: float, lease_s: float) -> None:
        self.lease_s = lease_s
        self._agent_seen_at = now
        self._lease_began_at = -math.inf
        self._last_request_at = -math.inf
        self._stall_ended_at: float | None = None
        """When the agent came back from a stall. It is None again once the agent has renewed the lease itself."""

    def agent_seen(self, now: float, began: float) -> None:
        """Record a message from the agent, whose latest lease began at `began`."""
        if self._is_stalled(now):
            self._stall_ended_at = now
        # The agent's clock leaves out its stall, so it may overestimate what is left of a lease from before. The shim
        # therefore stays responsible until the agent has a lease that began after the stall.
        if self._stall_ended_at is not None and began >= self._stall_ended_at:
            self._stall_ended_at = None
        self._agent_seen_at = now
        self.renewed(began)

    def renewed(self, requested: float) -> None:
        """Record a granted lease. It runs from the time of the request."""
        self._lease_began_at = max(self._lease_began_at, requested)

    def is_active(self, now: float) -> bool:
        """Whether the shim is responsible for the lease."""
        return self._stall_ended_at is not None or self._is_stalled(now)

    def begin_renewal(self, now: float) -> bool:
        """Return whether to request a renewal now."""
        waited_s = now - max(self._lease_began_at, self._last_request_at)
        due = self.is_active(now) and waited_s >= RENEW * self.lease_s
        if due:
            self._last_request_at = now
        return due

    def exceeded_s(self, now: float) -> float:
        """Return 0 while the ranks may run. Once they must be killed, return the length of the limit that ran out."""
        max_silence_s = max(MAX_PAUSE_S, self.lease_s)
        if now - self._agent_seen_at >= max_silence_s:
            return max_silence_s
        if self.is_active(now) and now - self._lease_began_at >= EXPIRE * self.lease_s:
            return self.lease_s
        return 0.0

    def _is_stalled(self, now: float) -> bool:
        return now - self._agent_seen_at > STALLED * self.lease_s
