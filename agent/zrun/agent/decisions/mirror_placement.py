"""Decides which node holds each node's mirror, the copy of its snapshot that survives the loss of its host.

A mirror is always on another host. The nodes form a ring in which those of a host are adjacent, and each mirror lies as
many places ahead as the largest host has nodes. So each node holds one mirror, unless a host has more than half of the
nodes. The other hosts' nodes then take its remaining mirrors in turn.

For example, with nodes 0 and 1 on one host and 2 and 3 on another, the holders are {0: 2, 1: 3, 2: 0, 3: 1}.
"""

from collections.abc import Sequence
from itertools import cycle

from zrun.wire.order import Peer


def place_mirrors(peers: Sequence[Peer]) -> dict[int, int]:
    """Return the holder of each node's mirror, both by node rank. A job on one host has no mirrors."""
    by_host: dict[str | int, list[int]] = {}
    for node, peer in enumerate(peers):
        by_host.setdefault(peer.host or node, []).append(node)
    if len(by_host) < 2:
        return {}

    ring = [node for nodes in by_host.values() for node in nodes]
    nodes_of_largest_host = max(by_host.values(), key=len)
    largest_host = set(nodes_of_largest_host)
    substitutes = cycle(node for node in ring if node not in largest_host)

    holders = {}
    for place, node in enumerate(ring):
        holder = ring[(place + len(largest_host)) % len(ring)]
        if node in largest_host and holder in largest_host:
            holder = next(substitutes)
        holders[node] = holder
    return holders
