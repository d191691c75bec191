"""Follows a node check over time, and decides how long to wait for each answer. Pure: time is an argument.

The check tests nodes in pairs, in two rounds. node_check.py chooses the pairs and judges their results. On each node, a
test goes through the stages startup, compute, all-reduce and done, and its `CheckOutcome` says where it has ended.
"""

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from zrun.decisions.scheduling.node_check import (
    ROUNDS,
    CheckVerdict,
    Pair,
    PairResult,
    evaluate,
    first_round,
    in_slow_pairs,
    needs_all_pairs,
    round_limit_s,
    second_round,
)
from zrun.wire.node_check import CheckOutcome

OVERDUE_S: Final = 10.0
OVERDUE_FACTOR: Final = 3.0
"""An all-reduce is overdue after this multiple of the slowest one that passed, and no sooner than OVERDUE_S."""
_NO_ANSWER: Final = CheckOutcome("startup", "the agent did not answer")


@dataclass(slots=True, eq=False)
class PairTest:
    """One pair's test in progress. The dicts are by node, and `answered_at` is the time of the latest outcome."""

    nodes: Pair
    deadline: float
    entered_all_reduce_at: dict[str, float] = field(default_factory=dict)
    outcomes: dict[str, CheckOutcome] = field(default_factory=dict)
    answered_at: float = 0.0
    result: PairResult | None = None

    def record(self, node: str, outcome: CheckOutcome, now: float) -> None:
        self.outcomes[node] = outcome
        self.answered_at = now

    def seconds_in_all_reduce(self, now: float) -> float | None:
        """Return how long both nodes have been in the all-reduce, or None until both have entered it."""
        if len(self.entered_all_reduce_at) != len(self.nodes):
            return None
        return now - max(self.entered_all_reduce_at.values())

    def set_result_if_final(self, now: float, is_present: Callable[[str], bool]) -> None:
        """Set the result once no further answer can change it. A node that has not answered gets an assumed outcome."""
        awaited = [node for node in self.nodes if node not in self.outcomes]
        failure = next((outcome for outcome in self.outcomes.values() if outcome.stage != "done"), None)

        if failure is not None and all(node in self.entered_all_reduce_at for node in awaited):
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

    A broken link gives no answer until the timeout, and a job should not wait that long. If most pairs have passed
    their all-reduce in 5 s, one that has taken 15 s is *overdue*, and the second round starts beside it. A node that is
    overdue again is *set aside*: the job goes on without it, but it does not count as faulty.

    `can_replace` says whether the job can do without the given nodes. If it is None, no test is ever overdue.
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
                test.set_result_if_final(now, is_present)

        results = [test.result for test in self.tests if test.result is not None]
        running = [test for test in self.tests if test.result is None]
        if running and self._round == ROUNDS and self._are_nodes_cleared(results):
            # The remaining tests can only show a broken link, so wait only for those that have reached the all-reduce.
            running = [test for test in running if test.seconds_in_all_reduce(now) is not None]

        limit_s = self._overdue_after_s()
        # Keep waiting while there is no limit yet, or while some unfinished test is still within it.
        if running and (limit_s is None or any((test.seconds_in_all_reduce(now) or 0.0) < limit_s for test in running)):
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
        all_passed = len(evaluate(self._nodes, results).passed_nodes) == len(self._nodes)
        return all_passed and not in_slow_pairs(results) and not needs_all_pairs(self._nodes, results)

    def _begin_round(self, pairs: Sequence[Pair], now: float) -> None:
        self._round += 1
        self.tests += [PairTest(pair, now + round_limit_s(self._timeout_s)) for pair in pairs]

    def _overdue_after_s(self) -> float | None:
        """Return the time after which an all-reduce is overdue; None until half of a round's pairs have passed."""
        passed = (test for test in self.tests if test.result is not None and test.result.passed)
        durations_s = [
            seconds for test in passed if (seconds := test.seconds_in_all_reduce(test.answered_at)) is not None
        ]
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

        if any(node in worst_case.inconclusive_nodes for test in overdue for node in test.nodes):
            return None  # even those failures would not tell which node is at fault
        if self._can_replace is None or not self._can_replace(worst_case.faulty_nodes):
            return None  # the job needs these nodes, so their answers are worth waiting for

        aside = {node: problem for node, problem in worst_case.faulty_nodes.items() if node not in certain.faulty_nodes}
        return replace(worst_case, faulty_nodes=certain.faulty_nodes, set_aside=aside)
