"""Finds that a whole job has become lastingly slower, since which step, and which part of its time has grown.

It reads the ranks' mean `Account`, the running totals of their steps and of where their time has gone. Speeds are
compared as *levels*, the logarithms of the time per step, so that a difference of levels is a ratio of times. If steps
usually take 100 ms, a slowdown is reported from 130 ms on, and is withdrawn below 115 ms.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise
from statistics import median
from typing import Final

from zrun.core.ipc.time_account import LABELS, Account, Part, sum_accounts
from zrun.wire.findings import Finding

CODE: Final = "slowdown"
MIN_FACTOR: Final = 1.3
RECOVERED_FACTOR: Final = 1.15

# Levels are measured over *windows* of a few consecutive steps. The recent windows are compared with the earlier ones.
RECENT_WINDOWS: Final = 20
MIN_EARLIER_WINDOWS: Final = 5
MIN_WINDOW_STEPS: Final = 3
MIN_WINDOW_S: Final = 0.75
"""Readings come about once a second, so each of them can close a window."""
MAX_WINDOW_S: Final = 15.0
_WINDOWS_PER_ATTEMPT: Final = 200
"""A window lasts the attempt's age divided by this number, within MIN_WINDOW_S and MAX_WINDOW_S."""
_MAX_EARLIER_WINDOWS: Final = 100
_CHANGED_SHARE: Final = 0.9
"""The share of the recent windows that must be closer to the new speed than to the old one."""
_STANDARD_ERRORS: Final = 5.0
"""A change must be this many times its standard error."""
_ERROR_OF_MEDIAN: Final = 1.3
"""For n normal values, the median's standard error is this factor * median(|successive differences|) / sqrt(n)."""


@dataclass(frozen=True, slots=True)
class _Window:
    first_step: float
    spent: Account
    level: float
    """The logarithm of the time per step, without evaluations."""


@dataclass(frozen=True, slots=True)
class _Reported:
    """A slowdown that has not been withdrawn, with the level from before it."""

    finding: Finding
    usual_level: float


class SlowdownDetector:
    """Cuts an attempt into windows of a few steps, and compares the latest twenty with those before.

    Windows grow with the attempt's age, so a change must last 20 s in a young job, and 5 minutes after an hour. Medians
    are compared, which an evaluation, a save or a pause does not move. Where steps vary, as with sequence lengths, the
    difference must also be far beyond that noise.

    After a change in either direction, the windows before it are dropped. The new speed is then the usual one, so
    neither a warm-up nor a reported slowdown hides a later one.
    """

    def __init__(self) -> None:
        self.steady_since = 0
        """The step at which the speed last changed, or 0."""
        self._window_start: Account | None = None
        """The account at which the unfinished window began."""
        self._windows: list[_Window] = []
        self._reported: list[_Reported] = []

    def look(self, mean: Account) -> list[Finding]:
        """Take the mean of the ranks' accounts, and return new findings and withdrawals."""
        if not self._add_window(mean) or len(self._windows) < RECENT_WINDOWS:
            return []

        earlier = [window.level for window in self._windows[:-RECENT_WINDOWS]]
        recent = [window.level for window in self._windows[-RECENT_WINDOWS:]]
        findings = self._withdraw_recovered(median(recent))
        if len(earlier) >= MIN_EARLIER_WINDOWS and _has_changed(earlier, recent):
            findings += self._take_change(median(earlier), median(recent))
        return findings

    def _add_window(self, mean: Account) -> bool:
        """Close the unfinished window if it has enough steps and seconds, and return whether it was closed."""
        if self._window_start is None:
            self._window_start = mean
        window_start = self._window_start
        spent = mean.since(window_start)
        training_s = spent.total_s - spent.parts_s[Part.EVAL]
        window_s = min(MAX_WINDOW_S, max(MIN_WINDOW_S, mean.total_s / _WINDOWS_PER_ATTEMPT))
        if spent.steps < MIN_WINDOW_STEPS or training_s < window_s:
            return False

        self._window_start = mean
        self._windows.append(_Window(window_start.steps, spent, math.log(training_s / spent.steps)))
        if len(self._windows) > _MAX_EARLIER_WINDOWS + 2 * RECENT_WINDOWS:
            # Delete windows 50, 52, ..., 98. The first 50 stay, because a gradual slowdown shows only against them.
            del self._windows[_MAX_EARLIER_WINDOWS // 2 : _MAX_EARLIER_WINDOWS : 2]
        return True

    def _withdraw_recovered(self, level: float) -> list[Finding]:
        recovered = [report for report in self._reported if level - report.usual_level < math.log(RECOVERED_FACTOR)]
        self._reported = [report for report in self._reported if report not in recovered]
        return [Finding("slow", CODE, "", subject=report.finding.subject, over=True) for report in recovered]

    def _take_change(self, old_level: float, new_level: float) -> list[Finding]:
        """Drop the windows before the change, which makes the new level the usual one. Report it if it is slower."""
        windows = self._windows
        change_index = _first_changed([window.level for window in windows], old_level, new_level)
        before = windows[:change_index]
        # The window at `change_index` is dropped too, because it may hold steps of both speeds.
        self._windows = windows[change_index + 1 :]
        # The speed has changed within that window or the one before it.
        around_change = windows[change_index - 1 : change_index + 1]
        self.steady_since = _step_of_change(around_change, math.exp(old_level), math.exp(new_level))

        if new_level < old_level:  # the job has become faster, as after its warm-up
            return []
        finding = _describe(self.steady_since, before, self._windows)
        self._reported.append(_Reported(finding, old_level))
        return [finding]


def _has_changed(earlier: Sequence[float], recent: Sequence[float]) -> bool:
    """Return whether the recent levels differ from the earlier ones, in either direction.

    The medians must differ by MIN_FACTOR, nearly all recent windows must be closer to the new median than to the old
    one, and the difference must be several times its standard error.
    """
    usual = median(earlier)
    change = median(recent) - usual
    if abs(change) < math.log(MIN_FACTOR):
        return False

    # Count the recent windows that are more than halfway from the old median to the new one.
    changed_windows = sum((level - usual) / change > 1 / 2 for level in recent)

    error = math.hypot(_error_of_median(earlier), _error_of_median(recent))
    # A few earlier windows may agree by chance, which makes that error too small. So also estimate the earlier median's
    # error from the noise of all windows. The factor, sqrt(all / earlier), scales it to the number of earlier ones.
    pooled_error = _error_of_median([*earlier, *recent]) * math.sqrt(1 + len(recent) / len(earlier))
    is_beyond_noise = abs(change) >= _STANDARD_ERRORS * max(error, pooled_error)
    return changed_windows >= _CHANGED_SHARE * len(recent) and is_beyond_noise


def _error_of_median(levels: Sequence[float]) -> float:
    """Estimate the noise from successive windows, so that a trend does not count as noise."""
    return _ERROR_OF_MEDIAN * median(abs(after - before) for before, after in pairwise(levels)) / math.sqrt(len(levels))


def _first_changed(levels: Sequence[float], old_level: float, new_level: float) -> int:
    """Return the index of the first window at the new level.

    A window votes -1 at the old level, +1 at the new one, and proportionally in between. The sum of the votes before an
    index is lowest at the change: the votes -1, -1, +1, +1 have the sums 0, -1, -2, -1, which gives index 2.
    """
    votes = [max(-1.0, min(1.0, 2 * (level - old_level) / (new_level - old_level) - 1)) for level in levels]
    votes_before = list(accumulate(votes, initial=0.0))
    # Both speeds must be measurable: leave one window before the change, and half of the recent ones after it.
    possible_indices = range(1, len(levels) - RECENT_WINDOWS // 2)
    return min(possible_indices, key=votes_before.__getitem__)


def _step_of_change(windows: Sequence[_Window], usual_s: float, now_s: float) -> int:
    """Return the first step at the new speed, from how many such steps the time of these windows holds.

    If steps have gone from 1 s to 2 s, and ten steps took 13 s, the last three were at the new speed.
    """
    steps = sum(window.spent.steps for window in windows)
    seconds = sum(window.spent.steps * math.exp(window.level) for window in windows)
    steps_at_new_speed = min(steps, max(0.0, (seconds - steps * usual_s) / (now_s - usual_s)))
    return round(windows[0].first_step + steps - steps_at_new_speed) + 1


def _per_step(windows: Sequence[_Window]) -> dict[str, float]:
    """Return each part's seconds per step, without evaluations and the slowest windows, which hold the pauses."""
    # Keep the fastest 90 % of the windows, rounded to the nearest number.
    ordinary = sorted(windows, key=lambda window: window.level)[: math.ceil(0.9 * len(windows) - 0.5)]
    spent = sum_accounts([window.spent for window in ordinary])
    return {name: seconds / spent.steps for name, seconds in spent.seconds().items() if name != "eval"}


def _describe(step: int, before: Sequence[_Window], after: Sequence[_Window]) -> Finding:
    usual = _per_step(before)
    now = _per_step(after)
    usual_s = sum(usual.values())
    now_s = sum(now.values())

    most_grown_part = max(now, key=lambda name: now[name] - usual[name])
    # The part "unknown" is time in the loader during which the GPU may still have been busy.
    label = "the time of reads that may overlap GPU work" if most_grown_part == "unknown" else LABELS[most_grown_part]
    text = (
        f"steps take {now_s / usual_s:.1f} x as long since step {step} ({_format(usual_s)} to {_format(now_s)}); "
        f"{label} grew from {_format(usual[most_grown_part])} to {_format(now[most_grown_part])}"
    )
    evidence = {"step": step, "part": most_grown_part, "usual_step_s": round(usual_s, 6), "step_s": round(now_s, 6)}
    return Finding("slow", CODE, text, subject=f"step {step}", evidence=evidence)


def _format(seconds: float) -> str:
    if seconds >= 1:
        return f"{seconds:.1f} s"
    if seconds >= 0.01:
        return f"{seconds * 1e3:.0f} ms"
    if seconds >= 1e-4:
        return f"{seconds * 1e3:.2g} ms"
    return "0 ms"
