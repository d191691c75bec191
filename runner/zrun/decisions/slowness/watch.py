"""Runs the detectors of slowness on one attempt's time accounts."""

from collections.abc import Mapping

from zrun.core.ipc.time_account import Account, LoaderInfo, Part, job_account, mean_account, typical_ranks
from zrun.decisions.slowness.data_wait import DataWaitDetector
from zrun.decisions.slowness.slow_saves import SlowSaveDetector
from zrun.decisions.slowness.slowdown import SlowdownDetector
from zrun.wire.findings import Finding
from zrun.wire.report import Protection


class SlownessWatch:
    """Passes the ranks' latest time accounts to each detector, and gathers their findings.

    An account has a rank's running totals of where its time has gone. The detectors compare readings of the same ranks,
    so they start over if the set of ranks changes or the totals go backwards.
    """

    def __init__(self) -> None:
        self.mean_time_account: Account | None = None
        """The mean of the latest accounts of the *typical* ranks: all but those that only wait while others save."""
        self.last_interval_account: Account | None = None
        """What those ranks have spent between the last two calls of `look`."""
        self._accounts: Mapping[int, Account] = {}
        self._slow_saves = SlowSaveDetector()
        self._data_wait = DataWaitDetector()
        self._slowdown = SlowdownDetector()

    @property
    def steady_since(self) -> int:
        """The step since which the job has had its present speed, or 0."""
        return self._slowdown.steady_since

    def look(
        self, accounts: Mapping[int, Account], loader: LoaderInfo | None, protection: Protection | None = None
    ) -> list[Finding]:
        """Take the latest accounts by rank, about once a second, and return the findings.

        A finding may repeat or withdraw an earlier one. `loader` describes the DataLoader that the ranks wait for, and
        `protection` says what kind of loop they run and who saves it.
        """
        mean_of_all_ranks = mean_account(accounts.values())
        earlier = self._accounts
        self._accounts = dict(accounts)
        self.mean_time_account = job_account(accounts)

        # The ranks differ at the first call, for example, or when one more node has begun to report.
        if accounts.keys() != earlier.keys() or mean_of_all_ranks.total_s < mean_account(earlier.values()).total_s:
            self.last_interval_account = None
            self._slow_saves = SlowSaveDetector()
            self._data_wait = DataWaitDetector()
            self._slowdown = SlowdownDetector()
        else:
            earlier_mean = mean_account(earlier[rank] for rank in typical_ranks(accounts))
            self.last_interval_account = self.mean_time_account.since(earlier_mean)

        longest_saver = max(accounts.values(), key=lambda account: account.parts_s[Part.SAVE])
        return [
            *self._data_wait.look(accounts, loader),
            *self._slowdown.look(mean_of_all_ranks),
            *self._slow_saves.look(longest_saver, protection),
        ]
