"""Plans and evaluates the node check, which isolates a faulty node or link in two rounds.

In the first round, nodes compute and all-reduce in pairs. In the second, each node of a failed pair gets a partner that
passed. A node is blamed only if another passed the same test, so a misconfiguration that affects all blames none.

A pair that passes also measures its bandwidth. The nodes of a slow pair get new partners too, which shows which of them
is slow. That is only reported.

For example, (a, b) passes and (c, d) fails, so the second round tests (a, c) and (b, d). If only (b, d) fails, d is
faulty. If both pass, the link between c and d is.

A node's `CheckOutcome` has the `stage` at which its test ended: startup, compute, all-reduce, or done if it passed. The
functions up to `evaluate` plan and judge the rounds. `Check`, at the end, runs them over time.
"""

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field, replace
from statistics import median_high
from typing import Final

from zrun.core.strings.formatting import format_size
from zrun.wire.node_check import STARTUP_S, CheckOutcome

ROUNDS: Final = 2
Pair = tuple[str, str]
OVERDUE_S: Final = 10.0
OVERDUE_FACTOR: Final = 3.0
"""An all-reduce is overdue after this multiple of the slowest one that passed, and no sooner than OVERDUE_S."""
SLOW_FACTOR: Final = 3.0
"""A bandwidth this many times below the others' is slow. A node that is in two pairs at once halves theirs."""
_NO_ANSWER: Final = CheckOutcome("startup", "the agent did not answer")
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
    """`faulty` and `unclear` map nodes to their problems. `links` are failed pairs whose nodes passed with others."""

    passed: list[str]
    faulty: dict[str, str]
    links: list[Pair]
    unclear: dict[str, str]
    set_aside: dict[str, str] = field(default_factory=dict)
    """Nodes whose all-reduce was overdue with a partner that passed. They may be merely slow."""
    bandwidths: list[tuple[str, str, int]] = field(default_factory=list)
    """Each measured pair, with its bytes per second."""
    slow: dict[str, str] = field(default_factory=dict)
    """The nodes that have passed, but far below the others' bandwidth, each with the figures."""

    @property
    def summary(self) -> str:
        problems = [
            *(f"{node} failed ({problem})" for node, problem in self.faulty.items()),
            *(f"{node} was set aside ({problem})" for node, problem in self.set_aside.items()),
            *(f"the link between {first} and {second} failed" for first, second in self.links),
            *(f"{node} is slow ({figures})" for node, figures in self.slow.items()),
            *(f"no conclusion for {node} ({problem})" for node, problem in self.unclear.items()),
        ]
        total = len(self.passed) + len(self.faulty) + len(self.set_aside) + len(self.unclear)
        return "; ".join([f"{len(self.passed)} of {total} nodes passed", *problems[:_MAX_LISTED]])


def round_limit_s(timeout_s: float) -> float:
    """Return how long to wait for the results of one round."""
    return STARTUP_S + timeout_s + 5.0


def first_round(nodes: Sequence[str]) -> list[Pair]:
    """Pair neighbours. With an odd number of nodes, the last waits for the second round."""
    return list(zip(nodes[::2], nodes[1::2], strict=False))


def second_round(nodes: Sequence[str], results: Sequence[PairResult]) -> list[Pair]:
    """Give each node that has not passed, or was slow, a new partner: one that did well, if there is any."""
    passed = {node for result in results if result.passed for node in result.nodes}
    slow = _in_slow_pairs(results)
    good = [node for node in nodes if node in passed and node not in slow]
    suspects = [node for node in nodes if node not in passed] + slow

    if _needs_all_pairs(nodes, results):
        # With the good nodes a and b, listing c twice gives the pairs (a, c) and (b, c).
        suspects *= len(good)
    if good:
        # The good nodes take turns: a and b with c, d and e give (a, c), (b, d) and (a, e).
        return list(zip(good * _MAX_PAIRS_PER_NODE, suspects, strict=False))

    # No node has done well, so each tries its other neighbour.
    if len(nodes) < 3:
        return []
    # (a, b, c, d) gives (b, c) and (d, a). With an odd number, the last node is in two pairs.
    shifted = [*nodes[1:], nodes[-1], nodes[0]] if len(nodes) % 2 else [*nodes[1:], nodes[0]]
    return first_round(shifted)


def _in_slow_pairs(results: Sequence[PairResult]) -> list[str]:
    fastest = max((result.bytes_per_s for result in results), default=0)
    return [node for result in results if 0 < SLOW_FACTOR * result.bytes_per_s < fastest for node in result.nodes]


def _needs_all_pairs(nodes: Sequence[str], results: Sequence[PairResult]) -> bool:
    """Return whether to measure every pair. Of three nodes, only one pair lacks the slow node, and it may be any."""
    return len(nodes) == 3 and any(result.bytes_per_s for result in results)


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
                # Its all-reduce has failed with a partner that has passed with another node.
                faulty[node] = problems[node]

    return CheckVerdict(
        passed=[node for node in nodes if node in passed],
        faulty=faulty,
        links=[result.nodes for result in results if result.failed and passed.issuperset(result.nodes)],
        unclear={node: problem for node, problem in problems.items() if node not in passed and node not in faulty},
        bandwidths=[(*result.nodes, result.bytes_per_s) for result in results if result.bytes_per_s],
        slow=_find_slow(results),
    )


@dataclass(slots=True, eq=False)
class PairTest:
    """One pair's test in progress. `reducing` holds the time at which each node entered the all-reduce."""

    nodes: Pair
    deadline: float
    reducing: dict[str, float] = field(default_factory=dict)
    outcomes: dict[str, CheckOutcome] = field(default_factory=dict)
    answered_at: float = 0.0
    result: PairResult | None = None

    def record(self, node: str, outcome: CheckOutcome, now: float) -> None:
        self.outcomes[node] = outcome
        self.answered_at = now

    def reducing_s(self, now: float) -> float | None:
        """Return how long both nodes have been in the all-reduce, which excludes their imports."""
        return now - max(self.reducing.values()) if len(self.reducing) == len(self.nodes) else None

    def settle(self, now: float, is_present: Callable[[str], bool]) -> None:
        """Set the result once no further answer can change it. A node that has not answered gets an assumed outcome."""
        awaited = [node for node in self.nodes if node not in self.outcomes]
        failure = next((outcome for outcome in self.outcomes.values() if outcome.stage != "done"), None)

        if failure is not None and all(node in self.reducing for node in awaited):
            # A node that waits in the all-reduce for a failed partner can only fail too.
            assumed_outcome = CheckOutcome("all-reduce", failure.error)
        elif failure is not None and failure.stage == "startup":
            assumed_outcome = _NO_ANSWER  # one node could not start the test, so the other is not waited for
        elif awaited and now < self.deadline and all(map(is_present, awaited)):
            return  # the missing answers may still come
        else:
            assumed_outcome = _NO_ANSWER  # for any node that has disconnected or missed the deadline

        first, second = (self.outcomes.get(node, assumed_outcome) for node in self.nodes)
        self.result = PairResult(self.nodes, (first, second))


class Check:
    """The state of one check, which ends as soon as its result is known.

    The caller starts every test that appears in `tests`, records the agents' answers in it, and polls.

    A broken link gives no answer until the timeout. A job that waits for the check need not wait that long: once most
    pairs have passed, they show how long an all-reduce takes here. The second round then starts beside the overdue
    pairs, and a node that is overdue again is set aside if `can_replace` allows it. Only an error or the full timeout
    makes a node faulty. Without `can_replace`, no test is overdue.
    """

    def __init__(
        self,
        nodes: Sequence[str],
        timeout_s: float,
        now: float,
        can_replace: Callable[[Collection[str]], bool] | None = None,
    ) -> None:
        self._nodes = nodes
        self._timeout_s = timeout_s
        self._can_replace = can_replace
        self._round = 0
        self.tests: list[PairTest] = []
        self._begin_round(first_round(nodes), now)

    def poll(self, now: float, is_present: Callable[[str], bool] = lambda _: True) -> CheckVerdict | None:
        """Advance the check, and return its verdict, or None while it goes on."""
        for test in self.tests:
            if test.result is None:
                test.settle(now, is_present)

        results = [test.result for test in self.tests if test.result is not None]
        running = [test for test in self.tests if test.result is None]
        if running and self._round == ROUNDS and self._are_nodes_cleared(results):
            # The remaining tests can only show a broken link, so wait only for those that have reached the all-reduce.
            running = [test for test in running if test.reducing_s(now) is not None]

        limit_s = self._overdue_after_s()
        # Keep waiting unless every unfinished test is overdue.
        if running and (limit_s is None or any((test.reducing_s(now) or 0.0) < limit_s for test in running)):
            return None

        if self._round < ROUNDS:
            self._begin_round(second_round(self._nodes, results), now)
            return self.poll(now, is_present)

        verdict_of_finished = evaluate(self._nodes, results)
        if running and limit_s:
            return self._set_aside(verdict_of_finished, results, overdue=running, limit_s=limit_s)
        return verdict_of_finished

    def _are_nodes_cleared(self, results: Sequence[PairResult]) -> bool:
        """Return whether every node has passed with some partner, and no bandwidth remains to be compared."""
        all_passed = len(evaluate(self._nodes, results).passed) == len(self._nodes)
        return all_passed and not _in_slow_pairs(results) and not _needs_all_pairs(self._nodes, results)

    def _begin_round(self, pairs: Sequence[Pair], now: float) -> None:
        self._round += 1
        self.tests += [PairTest(pair, now + round_limit_s(self._timeout_s)) for pair in pairs]

    def _overdue_after_s(self) -> float | None:
        """Return the time after which an all-reduce is overdue; None until half of a round's pairs have passed."""
        passed = (test for test in self.tests if test.result is not None and test.result.passed)
        durations_s = [seconds for test in passed if (seconds := test.reducing_s(test.answered_at)) is not None]
        pairs_per_round = len(self._nodes) // 2
        if self._can_replace is None or not durations_s or len(durations_s) < pairs_per_round / 2:
            return None
        return max(OVERDUE_S, OVERDUE_FACTOR * max(durations_s))

    def _set_aside(
        self, certain: CheckVerdict, results: Sequence[PairResult], overdue: Sequence[PairTest], limit_s: float
    ) -> CheckVerdict | None:
        """Return the verdict if the job can do without every node that the overdue tests could still blame.

        `certain` is the verdict of the finished tests alone. A result of None means that the check must keep waiting.
        """
        # Judge the check as if all overdue tests had failed.
        late = CheckOutcome("all-reduce", f"no result within {limit_s:.0f} s, far longer than the other pairs needed")
        worst_case = evaluate(self._nodes, [*results, *(PairResult(test.nodes, (late, late)) for test in overdue)])

        undecided = any(node in worst_case.unclear for test in overdue for node in test.nodes)
        if undecided or self._can_replace is None or not self._can_replace(worst_case.faulty):
            return None
        aside = {node: problem for node, problem in worst_case.faulty.items() if node not in certain.faulty}
        return replace(worst_case, faulty=certain.faulty, set_aside=aside)
