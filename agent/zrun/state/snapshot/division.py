"""Decides which node writes which rank's part of a snapshot to disk. Pure.

Each rank has an order of preference among the nodes: its own node, the neighbour with its mirror, and then the others,
which would read it over the network. The first node in that order whose writer is at work writes it.

The order is the same for all writers, even if they disagree on who is at work. A writer waits only for one that comes
before it, so no two wait for each other. At worst, both write the same part.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Division:
    """`writers` has each node whose writer is at work, with the ranks that it holds in memory."""

    nodes: int
    world_size: int
    writers: Mapping[int, Collection[int]]

    def next_ranks(self, node: int, missing: Iterable[int]) -> list[int]:
        """Return the ranks that `node` should write now.

        Its own come before any other, which gives a late writer the time to begin.
        """
        by_preference: dict[tuple[bool, int], list[int]] = {}
        for rank in missing:
            preference = self._preference(node, rank)
            if all(preference <= self._preference(writer, rank) for writer in self.writers):
                by_preference.setdefault(preference, []).append(rank)
        if not by_preference:
            return []
        return by_preference[min(by_preference)]

    def _preference(self, node: int, rank: int) -> tuple[bool, int]:
        """Return a sort key: a node that holds the rank in memory comes first, then the nearest after the rank's node.

        With 4 nodes of 2 ranks, the `home` of rank 5 is node 2, so ties go to nodes 2, 3, 0 and 1, in that order.
        If nodes have unequal numbers of ranks, `home` is only an estimate, which is enough to break ties.
        """
        home = rank * self.nodes // self.world_size
        return rank not in self.writers[node], (node - home) % self.nodes
