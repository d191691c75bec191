"""Finds ranks that are consistently slower than their peers.

In synchronous training every rank's step takes as long as the slowest rank's, and that rank hardly waits. Ranks are
therefore compared by their own time: the step time minus the wait for other ranks. Evaluations, saves and zrun's
own work do not count either, because one rank often does them for all.

The stages of a pipeline differ in their work, so a rank's peers are only the ranks of its own stage. A stage that is
slower than the others is reported as a whole, and blames no rank or node.

For example, steps take 1 s, of which rank 2 waits 5 % and the others 40 %. Their own times are 0.95 s and 0.6 s. So
rank 2 is 1.6 times as slow (`factor`), and the job loses 35 % of its time (`lost`).

The shares come from each rank's *time account*, its running totals of the time spent on data, waits, saves and so on.
If any rank lacks a usable account, the `wait_share` of the heartbeats is used instead.
"""

from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import islice
from statistics import median, median_low
from typing import Any, Final

from zrun.core.ipc.rows import RankRow, RowFlag
from zrun.core.ipc.time_account import SEES_WAITS, Account, Part
from zrun.core.strings.formatting import format_ranks
from zrun.wire.findings import Finding

CODE: Final = "straggler"
MIN_SLOWDOWN: Final = 1.3
"""The minimum ratio of a straggler's own time to the median of its peers."""
STEPS: Final = 50
"""The least number of steps over which ranks are compared."""
SAMPLES: Final = 5
"""The number of windows, of at least ten steps each, in most of which a straggler must be slower."""
_WINDOW_STEPS: Final = STEPS // SAMPLES
RECOVERED_S: Final = 60.0
"""A finding is withdrawn only after this long, so that a rank near the threshold is not reported again and again."""
MIN_OWN_TIME_S: Final = 0.002
"""Own time per step below this is too small to compare."""
_MIN_RANKS_PER_SLOW_NODE: Final = 2
"""A node with at least this many ranks, all slow, is reported as one slow node."""
_MAX_PEERS: Final = 64
"""At most this many ranks are examined to find out where a straggler's extra time goes."""
_PARTS: Final = {
    "data": "waiting for data",
    "rest": "in the script's own work",
    "unknown": "in reads that may overlap GPU work",
}
"""The parts into which a time account divides a rank's own time, with the words for each in a message."""


@dataclass(frozen=True, slots=True)
class Straggler:
    """A slow rank, node or stage. `factor` is its slowdown, and `lost` the share of time spent waiting for it."""

    ranks: tuple[int, ...]
    node: str
    factor: float
    lost: float
    steps: int
    throttled: str = ""
    """Which GPUs of its node the driver has slowed down, and why."""
    part: str = ""
    """Where most of its extra time goes: data, rest or unknown. Empty if the ranks report no time account."""
    extra_s: float = 0.0
    """How much longer than its peers it spends on that part in each step."""
    stages: tuple[int, ...] = ()
    """Set if `ranks` are all the ranks of these pipeline stages. `node` is then that of the first."""

    @property
    def who(self) -> str:
        if self.stages:
            return f"pipeline stage {' and '.join(map(str, self.stages))}"
        return f"rank {self.ranks[0]}" if len(self.ranks) == 1 else f"node {self.node}"

    @property
    def text(self) -> str:
        who = f"{self.who} ({format_ranks(self.ranks)})" if self.stages else self.who
        peers = "the other stages" if self.stages else "its peers"
        if self.part == "data":  # the rank may be as fast as the others, and read for all of them
            return (
                f"{who} spends {self.extra_s * 1e3:.0f} ms more per step waiting for data than {peers}, over "
                f"{self.steps} steps; they wait for it {self.lost:.0%} of the time"
            )

        clauses = (
            f"{who} is {self.factor:.2g} x as slow as {peers} over {self.steps} steps",
            self.part and f"it spends {self.extra_s * 1e3:.0f} ms more per step {_PARTS[self.part]}",
            f"they wait for it {self.lost:.0%} of the time",
            "it may have more work than they do" if self.stages else "",
            self.throttled,
        )
        return "; ".join(filter(None, clauses))

    def to_finding(self, *, over: bool = False) -> Finding:
        """Return the warning for the user. With `over`, it withdraws the earlier warning."""
        evidence = {key: value for key, value in self.to_dict().items() if key not in {"who", "text"}}
        return Finding("slow", CODE, self.text, subject=self.who, evidence=evidence, over=over)

    def to_dict(self) -> dict[str, Any]:
        return {
            "ranks": list(self.ranks),
            "node": self.node,
            "factor": round(self.factor, 2),
            "lost": round(self.lost, 3),
            "steps": self.steps,
            "throttled": self.throttled,
            "part": self.part or None,
            "who": self.who,
            "text": self.text,
        }


@dataclass(frozen=True, slots=True)
class _Sample:
    """The ranks' times in one window of steps, which ends at `step`."""

    step: int
    own: Mapping[int, float]
    """Each rank's own time in a step."""
    step_s: float
    spent: Mapping[int, Account] = field(default_factory=dict)
    """Each rank's time account for this window alone. It is empty unless all ranks have a usable one."""

    def among(self, ranks: Sequence[int]) -> "_Sample":
        own = {rank: self.own[rank] for rank in ranks if rank in self.own}
        return replace(self, own=own, spent={rank: self.spent[rank] for rank in ranks if rank in self.spent})

    def by_stage(self, stages: Iterable[Sequence[int]]) -> "_Sample":
        """Return a sample with one time for each stage: the median of its ranks, under the number of its first rank."""
        times = {ranks[0]: [self.own[rank] for rank in ranks if rank in self.own] for ranks in stages}
        return _Sample(self.step, {rank: median_low(own) for rank, own in times.items() if own}, self.step_s)


class StragglerDetector:
    """Samples the heartbeats of one attempt and tracks its stragglers.

    The coordinator calls `look` with the latest heartbeats. Every ten steps or more, that takes a sample of each rank's
    own time, and finds the `current` stragglers in the recent samples. `findings` turns them into warnings for the
    user, and `persistent` names the nodes that have been slow for long enough to be replaced.
    """

    def __init__(self) -> None:
        self._samples: deque[_Sample] = deque(maxlen=3 * SAMPLES)
        self._accounts: Mapping[int, Account] = {}
        """Each rank's time account at the previous sample."""
        self.current: list[Straggler] = []
        self.stages: Mapping[int, Sequence[int]] = {}
        """The pipeline stages of each rank, which may run several. The caller sets them, if they are known."""
        self._slow_since: dict[str, float] = {}
        """Since when each node has had a straggler."""
        self._last_slow: dict[str, tuple[float, Straggler]] = {}
        """When each straggler was last slow, until its finding is withdrawn."""

    def look(
        self,
        rows: Mapping[int, RankRow],
        nodes: Mapping[int, str],
        throttled: Callable[[str], Mapping[str, str]] = lambda _: {},
        accounts: Callable[[], Mapping[int, Account]] = dict,
    ) -> list[Straggler]:
        """Update the current stragglers and return the new ones.

        `rows` has each rank's heartbeat, and `nodes` its node. `throttled(node)` returns why the driver slows down each
        GPU there, and `accounts()` returns the time accounts by rank.
        """
        if not self._take_sample(rows, accounts):
            return []

        before = {(straggler.who, straggler.ranks) for straggler in self.current}
        self.current = [
            replace(straggler, throttled=_describe_throttling(straggler.node, throttled(straggler.node)))
            for straggler in self._find(nodes)
        ]
        return [straggler for straggler in self.current if (straggler.who, straggler.ranks) not in before]

    def findings(self, now: float) -> list[Finding]:
        """Return the stragglers as findings, and withdraw those that have recovered. Call after every `look`."""
        self._last_slow |= {straggler.who: (now, straggler) for straggler in self.current}
        recovered = [straggler for at, straggler in self._last_slow.values() if now - at >= RECOVERED_S]
        for straggler in recovered:
            del self._last_slow[straggler.who]
        return [
            *(straggler.to_finding(over=True) for straggler in recovered),
            *(straggler.to_finding() for straggler in self.current),
        ]

    def persistent(self, now: float, for_s: float) -> dict[str, str]:
        """Describe the nodes that have had a straggler for `for_s` without a break. Call after every `look`."""
        slow = [straggler for straggler in self.current if not straggler.stages]
        self._slow_since = {straggler.node: self._slow_since.get(straggler.node, now) for straggler in slow}
        return {straggler.node: straggler.text for straggler in slow if now - self._slow_since[straggler.node] >= for_s}

    def _take_sample(self, rows: Mapping[int, RankRow], accounts: Callable[[], Mapping[int, Account]]) -> bool:
        """Take a sample if every rank is far enough past the previous one, and return whether one was taken."""
        if len(rows) < 2 or any(row.wait_share is None or RowFlag.STEPPING not in row.flags for row in rows.values()):
            return False

        step = min(row.step for row in rows.values())
        sampled_step = self._samples[-1].step if self._samples else 0
        if step < sampled_step:
            # The steps have started over, so the old samples no longer apply.
            self._samples.clear()
        elif step - sampled_step < _WINDOW_STEPS:
            return False

        before = self._accounts
        self._accounts = accounts()
        spent = {rank: account.since(before[rank]) for rank, account in self._accounts.items() if rank in before}
        if all(rank in spent and _is_comparable(spent[rank]) for rank in rows):
            step_s = median(account.total_s / account.steps for account in spent.values())
            # These parts are not own time. RANKS is the wait for other ranks.
            excluded_shares = {rank: spent[rank].share(Part.RANKS, Part.EVAL, Part.SAVE, Part.ZRUN) for rank in rows}
        else:
            spent = {}
            step_s = median(row.step_s for row in rows.values())
            excluded_shares = {rank: row.wait_share or 0.0 for rank, row in rows.items()}

        own = {rank: step_s * (1.0 - share) for rank, share in excluded_shares.items()}
        self._samples.append(_Sample(step, own, step_s, spent))
        return True

    def _find(self, nodes: Mapping[int, str]) -> list[Straggler]:
        """Compare the ranks within each pipeline stage, and then the stages. Without a pipeline, all are in one."""
        recent = self._recent()
        if len(recent) < SAMPLES:
            return []

        ranks_by_stage: dict[tuple[int, ...], list[int]] = {}
        for rank in sorted(recent[-1].own):
            ranks_by_stage.setdefault(tuple(self.stages.get(rank, ())), []).append(rank)

        # Keep each slow rank with the samples of its stage, from which its slowdown is computed below.
        samples_by_slow_rank: dict[int, Sequence[_Sample]] = {}
        for ranks in ranks_by_stage.values():
            peer_samples = [sample.among(ranks) for sample in recent]
            samples_by_slow_rank |= dict.fromkeys(_find_slow(peer_samples), peer_samples)

        # Report a node as one straggler if all its ranks are slow, and otherwise each slow rank by itself.
        stragglers: list[Straggler] = []
        for node in sorted({nodes.get(rank, "") for rank in samples_by_slow_rank}):
            node_ranks = sorted(rank for rank in recent[-1].own if nodes.get(rank, "") == node)
            slow_ranks = [rank for rank in node_ranks if rank in samples_by_slow_rank]
            is_whole_node = len(slow_ranks) == len(node_ranks) >= _MIN_RANKS_PER_SLOW_NODE
            groups = [slow_ranks] if is_whole_node else [[rank] for rank in slow_ranks]
            stragglers += [_summarize(group, node, samples_by_slow_rank[group[0]]) for group in groups]
        return stragglers + _find_slow_stages(ranks_by_stage, nodes, recent)

    def _recent(self) -> Sequence[_Sample]:
        """Return the latest SAMPLES samples, or more if needed to cover STEPS steps. Return [] if there are too few."""
        samples = list(self._samples)
        for count in range(SAMPLES, len(samples) + 1):
            recent = samples[-count:]
            # A sample's step is the end of its window, so those of steps 10 to 50 cover 50 steps.
            covered_steps = recent[-1].step - recent[0].step + _WINDOW_STEPS
            if covered_steps >= STEPS:
                return recent
        return []


def _find_slow(recent: Sequence[_Sample]) -> set[int]:
    """Return the ranks whose own time is at least MIN_SLOWDOWN times their peers' median in 80 % of the samples."""
    if any(len(sample.own) < 2 for sample in recent):
        return set()

    slow = {rank for rank in _find_candidates(recent) if _is_slow(rank, recent)}
    return slow if len(slow) <= len(recent[-1].own) // 2 else set()  # a slow majority means that the others are fast


def _find_candidates(recent: Sequence[_Sample]) -> list[int]:
    """Return the ranks that may be slow. This only saves time: `_is_slow` for every rank would be quadratic.

    Each rank has other peers, and so another threshold. A candidate reaches the lowest of those in most samples.
    """
    thresholds = [(sample.own, MIN_SLOWDOWN * _lowest_median(sample.own)) for sample in recent]
    candidates = []
    for rank in recent[-1].own:
        slow_samples = sum(own.get(rank, 0.0) >= threshold for own, threshold in thresholds)
        if slow_samples > len(recent) / 2:
            candidates.append(rank)
    return candidates


def _find_slow_stages(
    stages: Mapping[tuple[int, ...], Sequence[int]], nodes: Mapping[int, str], recent: Sequence[_Sample]
) -> list[Straggler]:
    """Return the pipeline stages that are slower than the others.

    `stages` is {(0,): [0, 1], (1,): [2, 3]} if ranks 0 and 1 run stage 0, and ranks 2 and 3 stage 1. The key () has the
    ranks without a stage. To reuse the comparison of ranks, ranks 0 and 2 stand in for their stages, each with its
    stage's median time. A slow stand-in is then replaced by all the ranks of its stage.
    """
    known = {indices: ranks for indices, ranks in stages.items() if indices}
    stage_samples = [sample.by_stage(known.values()) for sample in recent]
    slow = _find_slow(stage_samples)
    return [
        replace(_summarize(ranks[:1], nodes.get(ranks[0], ""), stage_samples), ranks=tuple(ranks), stages=indices)
        for indices, ranks in known.items()
        if ranks[0] in slow
    ]


def _is_slow(rank: int, recent: Sequence[_Sample]) -> bool:
    factors = [_slowdown((rank,), sample) for sample in recent]
    return median(factors) >= MIN_SLOWDOWN and sum(factor >= MIN_SLOWDOWN for factor in factors) >= 0.8 * len(factors)


def _summarize(ranks: Sequence[int], node: str, recent: Sequence[_Sample]) -> Straggler:
    steps = max(STEPS, recent[-1].step - recent[0].step)
    lost = median(_lost_fraction(ranks, sample) for sample in recent)
    factor = median(_slowdown(ranks, sample) for sample in recent)
    part, extra_s = _slow_part(ranks, recent)
    return Straggler(tuple(ranks), node, factor, lost, steps, part=part, extra_s=extra_s)


def _is_comparable(spent: Account) -> bool:
    """Whether this part of an account covers some steps, and includes the rank's waits for other ranks."""
    return bool(spent.sees & SEES_WAITS) and spent.steps > 0 and spent.total_s > 0


def _slow_part(ranks: Sequence[int], recent: Sequence[_Sample]) -> tuple[str, float]:
    """Return the part on which the slowest of `ranks` spends the most extra time, and the extra seconds per step."""
    # For each sample, the seconds by which each part exceeds the peers' median, such as {"data": 0.3, "rest": 0.05}.
    extras: list[dict[str, float]] = []
    for sample in recent:
        slowest = max(ranks, key=lambda rank: sample.own.get(rank, 0.0))
        if slowest in sample.spent:
            own = _per_step(sample.spent[slowest])
            peers = [_per_step(spent) for rank, spent in islice(sample.spent.items(), _MAX_PEERS) if rank not in ranks]
            if peers:
                extras.append({part: own[part] - median(peer[part] for peer in peers) for part in _PARTS})

    if not extras:
        return "", 0.0
    extra_s = {part: median(extra[part] for extra in extras) for part in _PARTS}
    return max(extra_s.items(), key=lambda item: item[1])


def _per_step(spent: Account) -> dict[str, float]:
    return {part: seconds / spent.steps for part, seconds in spent.seconds().items()}


def _lowest_median(own: Mapping[int, float]) -> float:
    """Return a lower bound for the median of any rank's peers. It is lowest if the slowest rank is left out."""
    return median_low(sorted(own.values())[:-1])


def _describe_throttling(node: str, reasons: Mapping[str, str]) -> str:
    return ", ".join(f"GPU {gpu} of {node} is throttled ({reason})" for gpu, reason in reasons.items())


def _slowdown(ranks: Sequence[int], sample: _Sample) -> float:
    """Return the own time of the slowest of `ranks` divided by the median of all other ranks."""
    own = max(sample.own.get(rank, 0.0) for rank in ranks)
    others = [seconds for rank, seconds in sample.own.items() if rank not in ranks]
    return own / max(median(others), MIN_OWN_TIME_S) if others and own >= MIN_OWN_TIME_S else 0.0


def _lost_fraction(ranks: Sequence[int], sample: _Sample) -> float:
    """Return the share of a step for which a typical other rank waits for the slowest of `ranks`."""
    own = max(sample.own.get(rank, 0.0) for rank in ranks)
    others = [seconds for rank, seconds in sample.own.items() if rank not in ranks]
    return max(0.0, own - median(others)) / sample.step_s if others and sample.step_s > 0.0 else 0.0
