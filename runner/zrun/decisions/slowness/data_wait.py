"""Finds that a job's ranks spend much of their time waiting for data.

It reads the ranks' time accounts, which are running totals, so the difference of two readings is what was spent between
them. `Part.DATA` is the wait for batches, and `Part.WORKERS` that for the loader's workers at an epoch's start.
"""

from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass
from itertools import pairwise
from statistics import median_low
from typing import Final

from zrun.core.ipc.time_account import Account, LoaderInfo, Part, mean_account
from zrun.wire.findings import Finding

CODE: Final = "waits-for-data"
MIN_SHARE: Final = 0.25
"""The threshold: the share of the time from which a wait counts as high."""
MIN_HALF_S: Final = 10.0
MAX_HALF_S: Final = 300.0
MIN_HALF_STEPS: Final = 5
"""These three bound each half of the stretch of time that is judged; see `DataWaitDetector`."""
_MIN_STEADY_RATIO: Final = 0.85
"""The least ratio of the halves' shares. Otherwise the share is still moving, as while a cache fills."""
_READINGS_PER_HALF: Final = 10
_WITHDRAWN: Final = Finding("slow", CODE, "", over=True)
"""Withdraws an earlier finding with the same code."""


@dataclass(frozen=True, slots=True)
class _Reading:
    mean: Account
    """The mean of the ranks' accounts."""
    data_s: tuple[float, ...]
    """Each rank's wait for data."""


class DataWaitDetector:
    """Reports either of two patterns, after 20 s at the earliest. One stall fits neither.

    - The wait for batches is high and alike in both halves of the latest stretch, and has not ended. That stretch is
      the attempt's second half, from 20 s up to 10 minutes.
    - The wait for the loader's workers is high over the whole attempt, and in each of the last two epochs.

    The wait must also be high on most ranks: a few that hold up the others are stragglers. The finding is withdrawn
    once both waits are below half the threshold.

    After 200 s of training, for example, `look` compares these readings:

        0 s                  100 s               150 s              200 s
        origin               first -- earlier -- middle -- later -- last

    Waits of 30 % and 32 % in the two halves are reported. 60 % and 30 % are not, because the wait is still falling.
    """

    def __init__(self) -> None:
        self._readings: deque[_Reading] = deque(maxlen=8 * _READINGS_PER_HALF)
        self._origin: _Reading | None = None
        self._epoch_starts: deque[_Reading] = deque(maxlen=3)
        """The readings at the last three starts of an epoch, which enclose the last two epochs."""

    def look(self, accounts: Mapping[int, Account], loader: LoaderInfo | None) -> list[Finding]:
        """Take the accounts, always of the same ranks, and return the finding or its withdrawal if either holds."""
        last = _Reading(mean_account(accounts.values()), tuple(map(_data_s, accounts.values())))
        if self._origin is None:
            self._origin = last
            self._readings.append(last)
            self._epoch_starts.append(last)

        half_s = min(MAX_HALF_S, max(MIN_HALF_S, last.mean.total_s / 4))
        since_previous = last.mean.since(self._readings[-1].mean)
        # Readings that follow too closely are dropped, so that those in the queue span a whole stretch.
        if since_previous.steps < 1 or since_previous.total_s < half_s / _READINGS_PER_HALF / 2:
            return []
        self._readings.append(last)

        # The accounts do not count epochs, so a notable wait for the workers stands for the start of one.
        begins_epoch = since_previous.share(Part.WORKERS) >= MIN_SHARE / 2
        if begins_epoch:
            self._epoch_starts.append(last)
        if begins_epoch and self._starts_slowly(self._origin, last):
            return _if_widespread(self._origin, last, loader)

        middle = self._reading_before(last, half_s)
        first = middle and self._reading_before(middle, half_s)
        if middle is None or first is None:
            return []  # the readings do not span a whole stretch yet
        earlier_share = middle.mean.since(first.mean).share(Part.DATA)
        later_share = last.mean.since(middle.mean).share(Part.DATA)

        if max(earlier_share, later_share, last.mean.share(Part.WORKERS)) < MIN_SHARE / 2:
            return [_WITHDRAWN]
        # The share since the previous reading shows that the wait has not just ended.
        is_high = min(earlier_share, later_share, since_previous.share(Part.DATA)) >= MIN_SHARE
        is_steady = min(earlier_share, later_share) >= _MIN_STEADY_RATIO * max(earlier_share, later_share)
        return _if_widespread(first, last, loader) if is_high and is_steady else []

    def _starts_slowly(self, origin: _Reading, last: _Reading) -> bool:
        """Return whether the wait for the loader's workers is high overall, and in each of the last two epochs."""
        whole = last.mean.since(origin.mean)
        epochs = [end.mean.since(begin.mean) for begin, end in pairwise(self._epoch_starts)]
        has_enough_evidence = len(epochs) == 2 and whole.total_s >= 2 * MIN_HALF_S
        return has_enough_evidence and all(spent.share(Part.WORKERS) >= MIN_SHARE for spent in (whole, *epochs))

    def _reading_before(self, end: _Reading, half_s: float) -> _Reading | None:
        """Return the latest reading that lies half a stretch before `end`."""
        for reading in reversed(self._readings):
            half = end.mean.since(reading.mean)
            if half.total_s >= half_s and half.steps >= MIN_HALF_STEPS:
                return reading
        return None


def _data_s(account: Account) -> float:
    return account.parts_s[Part.DATA] + account.parts_s[Part.WORKERS]


def _if_widespread(first: _Reading, last: _Reading, loader: LoaderInfo | None) -> list[Finding]:
    """Return the finding for this stretch, unless the wait is that of only a few ranks."""
    stretch = last.mean.since(first.mean)
    median_wait_s = median_low(end - begin for begin, end in zip(first.data_s, last.data_s, strict=True))
    # If only a few ranks wait, the median is far below the mean.
    return [_describe(stretch, first.mean.steps, loader)] if median_wait_s >= _data_s(stretch) / 2 else []


def _describe(stretch: Account, first_step: float, loader: LoaderInfo | None) -> Finding:
    share = stretch.share(Part.DATA, Part.WORKERS)
    workers_share = stretch.share(Part.WORKERS)
    mostly_workers = workers_share > share / 2
    text = f"ranks wait for data {share:.0%} of the time"
    if mostly_workers:
        text += ", mostly at the start of each epoch"

    evidence: dict[str, object] = {
        "share": round(share, 3),
        "epoch_start_share": round(workers_share, 3),
        "first_step": round(first_step),
        "steps": round(stretch.steps),
    }
    if loader is not None:
        facts = filter(None, (loader.where, f"num_workers={loader.workers}"))
        text += f" ({', '.join(facts)})"
        evidence |= {"where": loader.where or None, "num_workers": loader.workers}
    return Finding("slow", CODE, text, hint=_hint(loader, mostly_workers=mostly_workers), evidence=evidence)


def _hint(loader: LoaderInfo | None, *, mostly_workers: bool) -> str:
    if loader is not None and mostly_workers and not loader.persistent:
        return "keep the workers between epochs with persistent_workers=True"
    if mostly_workers:
        return "make the epochs longer, or their first batch cheaper"
    if loader is not None and not loader.workers:
        return "load in the background: give the DataLoader num_workers above 0"
    return "raise num_workers if cores are idle; otherwise decode less per sample, or read from faster storage"
