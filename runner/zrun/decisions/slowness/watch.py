"""Runs the detectors of slowness on one attempt's time accounts."""

from collections.abc import Mapping

from zrun.core.ipc.time_account import Account, LoaderInfo, mean_account
from zrun.decisions.slowness.data_wait import DataWaitDetector
from zrun.decisions.slowness.slowdown import SlowdownDetector
from zrun.wire.findings import Finding


class SlownessWatch:
    """The detectors compare readings of the same ranks, so they start over if the ranks or their accounts do."""

    def __init__(self) -> None:
        self.mean: Account | None = None
        """Of the latest accounts."""
        self._ranks: frozenset[int] = frozenset()
        self._data_wait = DataWaitDetector()
        self._slowdown = SlowdownDetector()

    @property
    def steady_since(self) -> int:
        """The step since which the job has had its present speed, or 0."""
        return self._slowdown.steady_since

    def look(self, accounts: Mapping[int, Account], loader: LoaderInfo | None) -> list[Finding]:
        """Take the latest accounts, about once a second. Return findings and withdrawals, which may be repeated."""
        mean = mean_account(accounts.values())
        began_anew = self.mean is not None and mean.total_s < self.mean.total_s
        if began_anew or accounts.keys() != self._ranks:
            self._ranks = frozenset(accounts)
            self._data_wait = DataWaitDetector()
            self._slowdown = SlowdownDetector()
        self.mean = mean
        return [*self._data_wait.look(accounts, loader), *self._slowdown.look(mean)]
