"""Compares the ranks' recent times, and finds the slow ranks, nodes and pipeline stages.

A rank's *own time* is its step time without the wait for other ranks. Say that steps take 1 s, of which rank 2 waits
5 % and the others 40 %. Their own times are 0.95 s and 0.6 s. So rank 2 is 1.6 times as slow (`factor`), and the job
loses 35 % of its time (`lost_time_share`).
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import islice
from statistics import median, median_low
from typing import Final

from zrun.core.ipc.time_account import Account
from zrun.decisions.hang.straggler_report import PARTS, Straggler

MIN_SLOWDOWN: Final = 1.3
"""The minimum ratio of a straggler's own time to the median of its peers."""
STEPS: Final = 50
"""The least number of steps over which ranks are compared."""
MIN_OWN_TIME_S: Final = 0.002
"""Own time per step below this is too small to compare."""
_MIN_RANKS_PER_SLOW_NODE: Final = 2
"""A node with at least this many ranks, all slow, is reported as one slow node."""
_MAX_PEERS: Final = 64
"""At most this many ranks are examined to find out where a straggler's extra time goes."""


@dataclass(frozen=True, slots=True)
class Sample:
    """The ranks' times in one window of steps, which ends at `step`."""

    step: int
    own_s_by_rank: Mapping[int, float]
    step_s: float
    time_accounts: Mapping[int, Account] = field(default_factory=dict)
    """How long each rank has spent on data, waits and so on in this window. Empty unless all ranks report that."""

    def restricted_to(self, ranks: Sequence[int]) -> "Sample":
        own = {rank: self.own_s_by_rank[rank] for rank in ranks if rank in self.own_s_by_rank}
        return replace(
            self,
            own_s_by_rank=own,
            time_accounts={rank: self.time_accounts[rank] for rank in ranks if rank in self.time_accounts},
        )

    def by_stage(self, stages: Iterable[Sequence[int]]) -> "Sample":
        """Return a sample with one time for each stage: the median of its ranks, under the number of its first rank."""
        times = {
            ranks[0]: [self.own_s_by_rank[rank] for rank in ranks if rank in self.own_s_by_rank] for ranks in stages
        }
        return Sample(self.step, {rank: median_low(own) for rank, own in times.items() if own}, self.step_s)


def find_stragglers(
    recent: Sequence[Sample], nodes: Mapping[int, str], stages: Mapping[int, Sequence[int]]
) -> list[Straggler]:
    """Return the stragglers, given each rank's node and pipeline stages.

    Stages differ in their work. So ranks are compared only within their stage, and then the stages with each other.
    A rank may run several virtual stages, such as (0, 4). Without a pipeline, all ranks are in the stage ().
    """
    ranks_by_stage: dict[tuple[int, ...], list[int]] = {}
    for rank in sorted(recent[-1].own_s_by_rank):
        ranks_by_stage.setdefault(tuple(stages.get(rank, ())), []).append(rank)

    # Keep each slow rank with the samples of its stage, from which its slowdown is computed below.
    samples_by_slow_rank: dict[int, Sequence[Sample]] = {}
    for ranks in ranks_by_stage.values():
        peer_samples = [sample.restricted_to(ranks) for sample in recent]
        samples_by_slow_rank |= dict.fromkeys(_find_slow(peer_samples), peer_samples)

    # Report a node as one straggler if all its ranks are slow, and otherwise each slow rank by itself.
    stragglers: list[Straggler] = []
    for node in sorted({nodes.get(rank, "") for rank in samples_by_slow_rank}):
        node_ranks = sorted(rank for rank in recent[-1].own_s_by_rank if nodes.get(rank, "") == node)
        slow_ranks = [rank for rank in node_ranks if rank in samples_by_slow_rank]
        is_whole_node = len(slow_ranks) == len(node_ranks) >= _MIN_RANKS_PER_SLOW_NODE
        groups = [slow_ranks] if is_whole_node else [[rank] for rank in slow_ranks]
        stragglers += [_summarize(group, node, samples_by_slow_rank[group[0]]) for group in groups]
    return stragglers + _find_slow_stages(ranks_by_stage, nodes, recent)


def _find_slow_stages(
    ranks_by_stage: Mapping[tuple[int, ...], Sequence[int]], nodes: Mapping[int, str], recent: Sequence[Sample]
) -> list[Straggler]:
    """Return the pipeline stages that are slower than the others.

    `ranks_by_stage` is {(0,): [0, 1], (1,): [2, 3]} if ranks 0 and 1 run stage 0, and ranks 2 and 3 stage 1. The key ()
    has the ranks without a stage. To reuse the comparison of ranks, ranks 0 and 2 stand in for their stages, each with
    its stage's median time. A slow stand-in is then replaced by all the ranks of its stage.
    """
    real_stages = {indices: ranks for indices, ranks in ranks_by_stage.items() if indices}
    stage_samples = [sample.by_stage(real_stages.values()) for sample in recent]
    slow = _find_slow(stage_samples)
    return [
        replace(_summarize(ranks[:1], nodes.get(ranks[0], ""), stage_samples), ranks=tuple(ranks), stages=indices)
        for indices, ranks in real_stages.items()
        if ranks[0] in slow
    ]


# Which ranks are slow


def _find_slow(recent: Sequence[Sample]) -> set[int]:
    """Return the ranks whose own time is at least MIN_SLOWDOWN times their peers' median in 80 % of the samples."""
    if any(len(sample.own_s_by_rank) < 2 for sample in recent):  # a lone rank has no peer to compare with
        return set()

    slow = {rank for rank in _find_candidates(recent) if _is_slow(rank, recent)}
    # If most ranks are slow, they are no stragglers: the others are just fast.
    return slow if len(slow) <= len(recent[-1].own_s_by_rank) // 2 else set()


def _is_slow(rank: int, recent: Sequence[Sample]) -> bool:
    factors = [_slowdown((rank,), sample) for sample in recent]
    return median(factors) >= MIN_SLOWDOWN and sum(factor >= MIN_SLOWDOWN for factor in factors) >= 0.8 * len(factors)


def _slowdown(ranks: Sequence[int], sample: Sample) -> float:
    """Return the own time of the slowest of `ranks` divided by the median of all other ranks."""
    own = max(sample.own_s_by_rank.get(rank, 0.0) for rank in ranks)
    others = [seconds for rank, seconds in sample.own_s_by_rank.items() if rank not in ranks]
    return own / max(median(others), MIN_OWN_TIME_S) if others and own >= MIN_OWN_TIME_S else 0.0


def _find_candidates(recent: Sequence[Sample]) -> list[int]:
    """Return the ranks that may be slow. This only saves time: `_is_slow` for every rank would be quadratic.

    Each rank has other peers, and so another threshold. A candidate reaches the lowest of those in most samples.
    """
    thresholds = [(sample.own_s_by_rank, MIN_SLOWDOWN * _lowest_median(sample.own_s_by_rank)) for sample in recent]
    candidates = []
    for rank in recent[-1].own_s_by_rank:
        slow_samples = sum(own.get(rank, 0.0) >= threshold for own, threshold in thresholds)
        if slow_samples > len(recent) / 2:
            candidates.append(rank)
    return candidates


def _lowest_median(own: Mapping[int, float]) -> float:
    """Return a lower bound for the median of any rank's peers. It is lowest if the slowest rank is left out."""
    return median_low(sorted(own.values())[:-1])


# What a slow rank costs


def _summarize(ranks: Sequence[int], node: str, recent: Sequence[Sample]) -> Straggler:
    steps = max(STEPS, recent[-1].step - recent[0].step)
    lost = median(_lost_fraction(ranks, sample) for sample in recent)
    factor = median(_slowdown(ranks, sample) for sample in recent)
    part, extra_s = _slow_part(ranks, recent)
    return Straggler(tuple(ranks), node, factor, lost, steps, slow_part=part, extra_s=extra_s)


def _lost_fraction(ranks: Sequence[int], sample: Sample) -> float:
    """Return the share of a step for which a typical other rank waits for the slowest of `ranks`."""
    own = max(sample.own_s_by_rank.get(rank, 0.0) for rank in ranks)
    others = [seconds for rank, seconds in sample.own_s_by_rank.items() if rank not in ranks]
    return max(0.0, own - median(others)) / sample.step_s if others and sample.step_s > 0.0 else 0.0


def _slow_part(ranks: Sequence[int], recent: Sequence[Sample]) -> tuple[str, float]:
    """Return the part of a step, such as "data", in which the slowest of `ranks` loses most, and the seconds lost."""
    # For each sample, the seconds by which each part exceeds the peers' median, such as {"data": 0.3, "rest": 0.05}.
    extras: list[dict[str, float]] = []
    for sample in recent:
        slowest = max(ranks, key=lambda rank: sample.own_s_by_rank.get(rank, 0.0))
        if slowest in sample.time_accounts:
            own = _per_step(sample.time_accounts[slowest])
            peers = [
                _per_step(account)
                for rank, account in islice(sample.time_accounts.items(), _MAX_PEERS)
                if rank not in ranks
            ]
            if peers:
                extras.append({part: own[part] - median(peer[part] for peer in peers) for part in PARTS})

    if not extras:
        return "", 0.0
    extra_s = {part: median(extra[part] for extra in extras) for part in PARTS}
    return max(extra_s.items(), key=lambda item: item[1])


def _per_step(spent: Account) -> dict[str, float]:
    return {part: seconds / spent.steps for part, seconds in spent.seconds().items()}
