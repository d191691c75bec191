"""Plans and evaluates the node check, which isolates a faulty node or link in two rounds.

In the first round, nodes compute and all-reduce in pairs. In the second, each node of a failed pair gets a partner that
passed. A node is blamed only if another passed the same test, so a misconfiguration that affects all blames none.

A pair that passes also measures its bandwidth. The nodes of a slow pair get new partners too, which shows which of them
is slow. That is only reported.

For example, (a, b) passes and (c, d) fails, so the second round tests (a, c) and (b, d). If only (b, d) fails, d is
faulty. If both pass, the link between c and d is.

A node's `CheckOutcome` has the `stage` at which its test ended: startup, compute, all-reduce, or done if it passed.
running_check.py decides how long to wait for these outcomes.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from statistics import median_high
from typing import Final

from zrun.core.strings.formatting import format_size
from zrun.wire.node_check import STARTUP_S, CheckOutcome

ROUNDS: Final = 2
Pair = tuple[str, str]
SLOW_FACTOR: Final = 3.0
"""A bandwidth this many times below the others' is slow. A node that is in two pairs at once halves theirs."""
_MAX_PAIRS_PER_NODE: Final = 2
_MAX_LISTED: Final = 4


@dataclass(frozen=True, slots=True)
class PairResult:
    """The outcomes of both nodes of a pair, in the same order."""

    nodes: Pair
    outcomes: tuple[CheckOutcome, CheckOutcome]

    @property
    def passed(self) -> bool:
        return all(outcome.stage == "done" for outcome in self.outcomes)

    @property
    def failed(self) -> bool:
        """A test that did not start on both nodes has neither passed nor failed."""
        return not self.passed and all(outcome.stage != "startup" for outcome in self.outcomes)

    @property
    def bytes_per_s(self) -> int:
        """0 if the pair has not passed or has not measured it."""
        return max(outcome.bytes_per_s for outcome in self.outcomes) if self.passed else 0

    @property
    def problem(self) -> str:
        """The error of the node that got less far."""
        return min(self.outcomes, key=lambda outcome: outcome.progress).describe()


@dataclass(frozen=True, slots=True)
class CheckVerdict:
    """The conclusion from both rounds. Each dict maps nodes to a description of their problem."""

    passed_nodes: list[str]
    faulty_nodes: dict[str, str]
    failed_links: list[Pair]
    """The pairs that have failed, although both of their nodes have passed with other partners."""
    inconclusive_nodes: dict[str, str]
    set_aside: dict[str, str] = field(default_factory=dict)
    """Nodes that were not waited for, as their all-reduce with a good partner took too long. They may be just slow."""
    bandwidths: list[tuple[str, str, int]] = field(default_factory=list)
    """Each measured pair, with its bytes per second."""
    slow_nodes: dict[str, str] = field(default_factory=dict)
    """The nodes that have passed, but far below the others' bandwidth, each with the figures."""

    @property
    def summary(self) -> str:
        problems = [
            *(f"{node} failed ({problem})" for node, problem in self.faulty_nodes.items()),
            *(f"{node} was set aside ({problem})" for node, problem in self.set_aside.items()),
            *(f"the link between {first} and {second} failed" for first, second in self.failed_links),
            *(f"{node} is slow ({figures})" for node, figures in self.slow_nodes.items()),
            *(f"no conclusion for {node} ({problem})" for node, problem in self.inconclusive_nodes.items()),
        ]
        total = len(self.passed_nodes) + len(self.faulty_nodes) + len(self.set_aside) + len(self.inconclusive_nodes)
        return "; ".join([f"{len(self.passed_nodes)} of {total} nodes passed", *problems[:_MAX_LISTED]])


def round_limit_s(timeout_s: float) -> float:
    """Return how long to wait for the results of one round."""
    return STARTUP_S + timeout_s + 5.0


def first_round(nodes: Sequence[str]) -> list[Pair]:
    """Pair neighbours. With an odd number of nodes, the last waits for the second round."""
    return list(zip(nodes[::2], nodes[1::2], strict=False))


def second_round(nodes: Sequence[str], results: Sequence[PairResult]) -> list[Pair]:
    """Give each node that has not passed, or was slow, a new partner: one that did well, if there is any."""
    passed = {node for result in results if result.passed for node in result.nodes}
    slow = in_slow_pairs(results)
    good = [node for node in nodes if node in passed and node not in slow]
    suspects = [node for node in nodes if node not in passed] + slow

    if needs_all_pairs(nodes, results):
        # With the good nodes a and b, listing c twice gives the pairs (a, c) and (b, c).
        suspects *= len(good)
    if good:
        # The good nodes take turns: a and b with c, d and e give (a, c), (b, d) and (a, e).
        # Suspects for which no turn is left are not tested again, and may stay inconclusive.
        return list(zip(good * _MAX_PAIRS_PER_NODE, suspects, strict=False))
    return _pair_with_other_neighbours(nodes)


def _pair_with_other_neighbours(nodes: Sequence[str]) -> list[Pair]:
    """Return the second round if no node has done well: (a, b, c, d) gives (b, c) and (d, a)."""
    if len(nodes) < 3:
        return []
    # With an odd number, the last node is in two pairs: (a, b, c) gives (b, c) and (c, a).
    shifted = [*nodes[1:], nodes[-1], nodes[0]] if len(nodes) % 2 else [*nodes[1:], nodes[0]]
    return first_round(shifted)


def in_slow_pairs(results: Sequence[PairResult]) -> list[str]:
    fastest = max((result.bytes_per_s for result in results), default=0)
    return [node for result in results if 0 < SLOW_FACTOR * result.bytes_per_s < fastest for node in result.nodes]


def needs_all_pairs(nodes: Sequence[str], results: Sequence[PairResult]) -> bool:
    """Return whether to measure every pair. Of three nodes, only one pair lacks the slow node, and it may be any."""
    return len(nodes) == 3 and any(result.bytes_per_s for result in results)


def evaluate(nodes: Sequence[str], results: Sequence[PairResult]) -> CheckVerdict:
    """Return the verdict for the results of both rounds."""
    passed = {node for result in results if result.passed for node in result.nodes}
    # A failed computation counts against a node only if some node has got past that stage.
    has_any_computed = any(outcome.stage in {"all-reduce", "done"} for result in results for outcome in result.outcomes)

    faulty: dict[str, str] = {}
    problems = dict.fromkeys(nodes, "it had no partner")
    for result in results:
        for node, partner, own_outcome in zip(result.nodes, result.nodes[::-1], result.outcomes, strict=True):
            if node in passed:
                continue
            problems[node] = f"with {partner}, {result.problem}"
            if own_outcome.stage == "compute" and has_any_computed:
                faulty[node] = own_outcome.describe()
            elif result.failed and partner in passed and all(outcome.stage != "compute" for outcome in result.outcomes):
                # Both have computed, so the all-reduce has failed. The partner has passed that with another node.
                faulty[node] = problems[node]

    return CheckVerdict(
        passed_nodes=[node for node in nodes if node in passed],
        faulty_nodes=faulty,
        failed_links=[result.nodes for result in results if result.failed and passed.issuperset(result.nodes)],
        inconclusive_nodes={
            node: problem for node, problem in problems.items() if node not in passed and node not in faulty
        },
        bandwidths=[(*result.nodes, result.bytes_per_s) for result in results if result.bytes_per_s],
        slow_nodes=_find_slow(results),
    )


def _find_slow(results: Sequence[PairResult]) -> dict[str, str]:
    """Return the nodes that were slow in every pair, even with a partner that was fast in another."""
    # For each node, its bytes per second with each partner.
    partners: dict[str, dict[str, int]] = {}
    for result in results:
        if result.bytes_per_s:
            first, second = result.nodes
            partners.setdefault(first, {})[second] = result.bytes_per_s
            partners.setdefault(second, {})[first] = result.bytes_per_s

    best = {node: max(measured.values()) for node, measured in partners.items()}
    usual = median_high(best.values()) if best else 0
    slow_nodes = {node for node in best if SLOW_FACTOR * best[node] < usual}
    return {
        node: f"at most {format_size(best[node])}/s with {' and '.join(partners[node])}, "
        f"where other nodes reach {format_size(usual)}/s"
        for node in sorted(slow_nodes)
        if not slow_nodes.issuperset(partners[node])
    }
