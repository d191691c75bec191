"""Finds ranks that are consistently slower than their peers.

In synchronous training every rank's step takes as long as the slowest rank's, and that rank hardly waits. Ranks are
therefore compared by their own time: the step time minus the time spent in collectives.
"""

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import median, median_low
from typing import Any, Final

from zrun.core.ipc.rows import RankRow, RowFlag

MIN_SLOWDOWN: Final = 1.3
"""The minimum ratio of a straggler's own time to the median of its peers."""
STEPS: Final = 50
SAMPLES: Final = 5
"""The number of windows, of at least ten steps each, in most of which a straggler must be slower."""
MIN_OWN_TIME_S: Final = 0.002
"""Own time per step below this is too small to compare."""
_MIN_RANKS_PER_SLOW_NODE: Final = 2
"""A node with at least this many ranks, all slow, is reported as one slow node."""


@dataclass(frozen=True, slots=True)
class Straggler:
    """A slow rank or node. `factor` is its slowdown, and `lost` the fraction of time that others wait for it."""

    ranks: tuple[int, ...]
    node: str
    factor: float
    lost: float
    steps: int
    throttled: str = ""
    """Which GPUs of its node the driver has slowed down, and why."""

    @property
    def who(self) -> str:
        return f"rank {self.ranks[0]}" if len(self.ranks) == 1 else f"node {self.node}"

    @property
    def text(self) -> str:
        return (
            f"{self.who} is {self.factor:.2g} x as slow as its peers over {self.steps} steps; "
            f"they wait for it {self.lost:.0%} of the time"
        ) + (f"; {self.throttled}" if self.throttled else "")

    def to_dict(self) -> dict[str, Any]:
        return {
            "ranks": list(self.ranks),
            "node": self.node,
            "factor": round(self.factor, 2),
            "lost": round(self.lost, 3),
            "steps": self.steps,
            "throttled": self.throttled,
            "who": self.who,
            "text": self.text,
        }


@dataclass(frozen=True, slots=True)
class _Sample:
    step: int
    own: Mapping[int, float]
    """Seconds of a step outside collectives, by rank."""
    step_s: float


class StragglerDetector:
    """Samples the heartbeats of one attempt and tracks its stragglers."""

    def __init__(self) -> None:
        self._samples: deque[_Sample] = deque(maxlen=3 * SAMPLES)
        self.now: list[Straggler] = []
        self._since: dict[str, float] = {}

    def look(
        self,
        rows: Mapping[int, RankRow],
        nodes: Mapping[int, str],
        throttled: Callable[[str], Mapping[str, str]] = lambda _: {},
    ) -> list[Straggler]:
        """Update the current stragglers and return the new ones. `throttled` returns a node's reasons by GPU."""
        if not self._take_sample(rows):
            return []
        before = {one.ranks for one in self.now}
        self.now = [
            replace(one, throttled=_describe_throttling(one.node, throttled(one.node))) for one in self._find(nodes)
        ]
        return [one for one in self.now if one.ranks not in before]

    def persistent(self, now: float, for_s: float) -> dict[str, str]:
        """Describe the nodes that have had a straggler for `for_s` without a break. Call after every `look`."""
        self._since = {one.node: self._since.get(one.node, now) for one in self.now}
        return {one.node: one.text for one in self.now if now - self._since[one.node] >= for_s}

    def _take_sample(self, rows: Mapping[int, RankRow]) -> bool:
        """Take a sample if every rank is far enough past the previous one, and return whether one was taken."""
        if len(rows) < 2 or any(r.wait_share is None or RowFlag.STEPPING not in r.flags for r in rows.values()):
            return False
        step = min(row.step for row in rows.values())
        last = self._samples[-1].step if self._samples else 0
        if step < last:
            self._samples.clear()
        elif step - last < STEPS // SAMPLES:
            return False
        step_s = median(row.step_s for row in rows.values())
        own = {rank: step_s * (1.0 - (row.wait_share or 0.0)) for rank, row in rows.items()}
        self._samples.append(_Sample(step, own, step_s))
        return True

    def _find(self, nodes: Mapping[int, str]) -> list[Straggler]:
        recent = self._recent()
        if len(recent) < SAMPLES:
            return []
        # No rank can be slow without being above the median, and the exact test takes a pass over all ranks.
        usual = [(sample.own, MIN_SLOWDOWN * _lowest_median(sample.own)) for sample in recent]
        suspects = [
            rank for rank in recent[-1].own if 2 * sum(own.get(rank, 0.0) >= at for own, at in usual) > len(usual)
        ]
        slow = {rank for rank in suspects if self._is_slow(rank, recent)}
        if not slow or len(slow) > len(recent[-1].own) // 2:
            return []  # a slow majority means that the others are fast
        found: list[Straggler] = []
        for node in sorted({nodes.get(rank, "") for rank in slow}):
            here = sorted(rank for rank in recent[-1].own if nodes.get(rank, "") == node)
            mine = [rank for rank in here if rank in slow]
            whole = len(mine) == len(here) >= _MIN_RANKS_PER_SLOW_NODE
            found += [
                self._summarize(group, node, recent) for group in ([mine] if whole else [[rank] for rank in mine])
            ]
        return found

    def _recent(self) -> Sequence[_Sample]:
        """Return the latest samples that together span enough steps."""
        samples = list(self._samples)
        for start in range(len(samples) - SAMPLES, -1, -1):
            if samples[-1].step - samples[start].step >= STEPS - STEPS // SAMPLES:
                return samples[start:]
        return []

    def _is_slow(self, rank: int, recent: Sequence[_Sample]) -> bool:
        factors = [_slowdown((rank,), sample) for sample in recent]
        return median(factors) >= MIN_SLOWDOWN and sum(f >= MIN_SLOWDOWN for f in factors) >= 0.8 * len(factors)

    def _summarize(self, ranks: Sequence[int], node: str, recent: Sequence[_Sample]) -> Straggler:
        steps = max(STEPS, recent[-1].step - recent[0].step)
        lost = median(_lost_fraction(ranks, sample) for sample in recent)
        return Straggler(tuple(ranks), node, median(_slowdown(ranks, sample) for sample in recent), lost, steps)


def _lowest_median(own: Mapping[int, float]) -> float:
    """Return a lower bound for the median of a rank's peers."""
    return median_low(sorted(own.values())[:-1])


def _describe_throttling(node: str, reasons: Mapping[str, str]) -> str:
    return ", ".join(f"GPU {gpu} of {node} is throttled ({reason})" for gpu, reason in reasons.items())


def _slowdown(ranks: Sequence[int], sample: _Sample) -> float:
    """Return the own time of the slowest of `ranks` divided by the median of all other ranks."""
    own = max(sample.own.get(rank, 0.0) for rank in ranks)
    others = [seconds for rank, seconds in sample.own.items() if rank not in ranks]
    return own / max(median(others), MIN_OWN_TIME_S) if others and own >= MIN_OWN_TIME_S else 0.0


def _lost_fraction(ranks: Sequence[int], sample: _Sample) -> float:
    own = max(sample.own.get(rank, 0.0) for rank in ranks)
    others = [seconds for rank, seconds in sample.own.items() if rank not in ranks]
    return max(0.0, own - median(others)) / sample.step_s if others and sample.step_s > 0.0 else 0.0
