"""Counts the time for which saves have blocked each attempt, so that no view takes it for training."""

from collections.abc import Iterable, Mapping
from types import MappingProxyType
from typing import Final

from zrun.core.ipc.time_account import Account, Part

SaveSeconds = Mapping[int, float]
"""By the attempt's number."""
NO_SAVES: Final[SaveSeconds] = MappingProxyType({})


class SaveTime:
    """Takes finished saves from the ranks' time accounts, and times the one in progress by the coordinator's looks.

    The rank that saves longest counts, because the others wait for it. While a save is taken for a hang, or
    its ranks do not report, it counts only as that.
    """

    def __init__(self, seconds: SaveSeconds = NO_SAVES) -> None:
        self.seconds = seconds
        """Replaced as a whole, because Prometheus reads it from another thread."""
        self._finished = (0, 0.0)
        """The attempt, and the time of its finished saves."""
        self._saving_since: float | None = None

    def is_under_way(self, attempt: int) -> bool:
        """Whether the attempt was saving at the latest look. There is none after the job has left RUNNING."""
        return self._saving_since is not None and self._finished[0] == attempt

    def look(self, now: float, attempt: int, accounts: Iterable[Account], *, is_saving: bool, is_stalled: bool) -> None:
        """Update the attempt's seconds. `accounts` are the ranks' running totals of where their time has gone.

        A total grows only when a save ends. If it has grown and the ranks are still saving, another save has begun.
        """
        finished_s = max((account.parts_s[Part.SAVE] for account in accounts), default=None)
        if finished_s is None:
            return

        if not is_saving:
            self._saving_since = None
        elif self._saving_since is None or self._finished != (attempt, finished_s):
            self._saving_since = now
        self._finished = (attempt, finished_s)

        total_s = finished_s
        if self._saving_since is not None and not is_stalled:
            total_s += now - self._saving_since
        if total_s != self.seconds.get(attempt, 0.0):
            self.seconds = {**self.seconds, attempt: total_s}
