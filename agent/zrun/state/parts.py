"""Lets rank 0 plan for the parts of a state, so that no other rank sees more than its own.

A part is what one rank holds. While a job runs, those are its ranks. In a snapshot they are the ranks of an earlier
attempt, which may have had more or fewer, so a rank speaks for several parts or none.
"""

from collections.abc import Callable, Sequence
from typing import Any, Final

from zrun.core.errors import CheckpointError, describe_error
from zrun.watch.rank.consensus import Consensus

_FAILED: Final = "#failed"


class Parts:
    """Sends values from the parts to rank 0, and rank 0's answers back. All methods are collective.

    Rank r speaks for the parts r, r + world size, and so on, which are its `own`. An exchange takes one round for each
    of those. Lists have one item for each part in `own`, except those of rank 0's plan, which cover all parts.

    For example, with 5 parts and 2 ranks, rank 0 speaks for parts 0, 2 and 4, and rank 1 for 1 and 3, in three rounds.
    """

    def __init__(self, consensus: Consensus, count: int | None = None) -> None:
        self.consensus = consensus
        self.count = consensus.world_size if count is None else count
        self.own = range(consensus.rank, self.count, consensus.world_size)
        self._rounds = range(0, self.count, consensus.world_size)

    def collect(self, values: Sequence[Any]) -> list[Any]:
        """The value of every part, on rank 0. Equal values are mostly one object."""
        collected: list[Any] = []
        for index in range(len(self._rounds)):
            collected += self.consensus.gather_on_rank_zero(values[index] if index < len(values) else None)
        return collected[: self.count]

    def answer(self, plan: Callable[[], Sequence[Any]]) -> list[Any]:
        """Call `plan` on rank 0, and hand each part its item. Raises CheckpointError on every rank if it fails."""
        answers: list[Any] = []
        if self.consensus.rank == 0:
            try:
                # The padding is for ranks without a part in the last round.
                answers = [*plan(), *[None] * self.consensus.world_size]
            except Exception as error:  # the other ranks are waiting
                answers = [{_FAILED: describe_error(error)}] * self.consensus.world_size

        received = []
        for start in self._rounds:
            received.append(self.consensus.scatter(answers[start : start + self.consensus.world_size]))
            if isinstance(received[-1], dict) and _FAILED in received[-1]:
                raise CheckpointError(received[-1][_FAILED])
        return received[: len(self.own)]

    def announce(self, plan: Callable[[], Any]) -> Any:
        """Like `answer`, with one result for all ranks."""
        return Parts(self.consensus).answer(lambda: [plan()] * self.consensus.world_size)[0]
