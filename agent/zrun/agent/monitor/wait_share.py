"""Derives the fraction of its time that each rank has recently waited for the others.

In a slow job, the rank that waits least holds the others up. Each heartbeat has a running *account* of where the rank's
time went, and this module takes its difference over a window. A rank whose collectives run on a GPU measures the
fraction itself (watch/collectives/device_waits.py).
"""

from collections.abc import Mapping
from typing import Final

from zrun.core.ipc.heartbeat_reader import HeartbeatState
from zrun.core.ipc.time_account import SEES_WAITS, Account, Part

STEPS: Final = 10
"""The minimum number of steps in a window."""
SECONDS: Final = 1.0
"""The minimum duration of a window."""


class WaitShares:
    """Tracks the wait fractions of one attempt's local ranks."""

    def __init__(self) -> None:
        self._began: dict[int, Account] = {}
        self._shares: dict[int, float | None] = {}

    def record(self, heartbeats: Mapping[int, HeartbeatState]) -> None:
        for rank, heartbeat in heartbeats.items():
            account = heartbeat.time_account
            if heartbeat.device_wait:
                # The rank adds 1, because 0 means that it does not measure. A negative value means unknown.
                self._shares[rank] = heartbeat.device_wait - 1.0 if heartbeat.device_wait > 0 else None
            elif account is not None and account.measured_wait_flags & SEES_WAITS and heartbeat.collectives_entered:
                # The rank times its waits on the host, and has entered at least one collective.
                self._advance(rank, account)

    def fraction(self, rank: int) -> float | None:
        """Return the fraction (0 to 1) for the latest complete window, or None before the first."""
        return self._shares.get(rank)

    def _advance(self, rank: int, account: Account) -> None:
        window = account.since(self._began.setdefault(rank, account))
        if window.total_s < 0:  # the rank has executed another program
            self._began[rank] = account
        elif window.steps >= STEPS and window.total_s >= SECONDS:
            self._shares[rank] = min(1.0, max(0.0, window.share(Part.RANKS)))
            self._began[rank] = account
