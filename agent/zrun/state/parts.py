"""Lets rank 0 make a plan for all parts of a state, while each other rank handles only the metadata of its own.

A *part* is the share of the state that one rank holds. In a running job, each rank has one. But a snapshot may be from
an attempt with more or fewer ranks, so a rank may be responsible for several of its parts, or for none.
"""

from collections.abc import Callable, Sequence
from typing import Any, Final

from zrun.core.errors import CheckpointError, describe_error
from zrun.watch.rank.consensus import Consensus

_FAILED: Final = "#failed"


class Parts:
    """Sends values from the parts to rank 0, and rank 0's answers back. All methods are collective.

    The parts are dealt out to the ranks in turn. `consensus` carries one value per rank at a time, so an exchange may
    take several rounds. With 5 parts and 2 ranks:

                 own_parts  round 0   round 1   round 2
        rank 0   0, 2, 4    part 0    part 2    part 4
        rank 1   1, 3       part 1    part 3    None
    """

    def __init__(self, consensus: Consensus, count: int | None = None) -> None:
        self.consensus = consensus
        self.count = consensus.world_size if count is None else count
        self.own_parts = range(consensus.rank, self.count, consensus.world_size)
        self._round_starts = range(0, self.count, consensus.world_size)
        """The first part of each round."""

    def collect(self, values: Sequence[Any]) -> list[Any]:
        """Send `values`, one for each of `own_parts`. On rank 0, return the values of all parts.

        The other ranks get a list of None. Equal values of one round arrive as the same object.
        """
        collected: list[Any] = []
        for index in range(len(self._round_starts)):
            collected += self.consensus.gather_on_rank_zero(values[index] if index < len(values) else None)
        return collected[: self.count]

    def compute_and_scatter(self, plan: Callable[[], Sequence[Any]]) -> list[Any]:
        """Call `plan` on rank 0, which gives an answer for every part. Return the answers for `own_parts`.

        If `plan` raises, every rank raises CheckpointError.
        """
        answers: list[Any] = []
        if self.consensus.rank == 0:
            try:
                # The padding is for ranks without a part in the last round.
                answers = [*plan(), *[None] * self.consensus.world_size]
            except Exception as error:
                # The other ranks are waiting, so each gets the error as its answer in the first round.
                answers = [{_FAILED: describe_error(error)}] * self.consensus.world_size

        received = []
        for start in self._round_starts:
            received.append(self.consensus.scatter(answers[start : start + self.consensus.world_size]))
            if isinstance(received[-1], dict) and _FAILED in received[-1]:
                raise CheckpointError(received[-1][_FAILED])
        return received[: len(self.own_parts)]

    def compute_and_broadcast(self, plan: Callable[[], Any]) -> Any:
        """Like `compute_and_scatter`, with one result for all ranks."""
        # Without a count, each rank has exactly one part.
        return Parts(self.consensus).compute_and_scatter(lambda: [plan()] * self.consensus.world_size)[0]
