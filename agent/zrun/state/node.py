"""Tells on which node a rank runs, and which other ranks are there."""

from collections.abc import Sequence
from dataclasses import dataclass

from zrun.core import env
from zrun.core.ipc.peer_snapshots import Peers


@dataclass(frozen=True, slots=True)
class Node:
    """Where this rank runs: the node's number in the attempt, how many there are, and the ranks on it."""

    number: int
    nodes: int
    ranks: range
    sibling_ranks: Sequence[int] = ()
    """The ranks of the other nodes on its host. There are such *siblings* if, say, two pods share a machine."""

    @property
    def host_ranks(self) -> frozenset[int]:
        return frozenset((*self.ranks, *self.sibling_ranks))


def this_node(world_size: int) -> Node:
    """Read this rank's node from the launcher's variables. Without them, assume a single node."""
    number = int(env.of_rank("GROUP_RANK") or 0)
    nodes = int(env.of_rank("GROUP_WORLD_SIZE") or 1)
    peers = Peers.from_json(env.get(env.PEERS))
    # If the nodes have different numbers of ranks, the agent gives this node's range: "4:6" means ranks 4 and 5.
    if rank_range := env.get(env.NODE_RANKS):
        return Node(number, nodes, range(*map(int, rank_range.split(":"))), peers.sibling_ranks)

    per_node = world_size // nodes
    sibling_ranks = tuple(
        sibling * per_node + local_rank for sibling in peers.siblings for local_rank in range(per_node)
    )
    return Node(number, nodes, range(number * per_node, (number + 1) * per_node), sibling_ranks)
