"""Checks before launch that this node can connect to its peers; ranks separated by a firewall would hang silently.

The check connects to the peers' snapshot servers, which listen on ephemeral ports as the ranks do.
"""

import asyncio
import os
from typing import Final

from tenacity import AsyncRetrying, retry_if_exception_type, stop_after_delay, wait_fixed

from zrun.core.strings.formatting import format_list
from zrun.wire.order import LaunchPlan, Peer

TIMEOUT_S: Final = 10.0
_MIN_WAIT_IN_LEASES: Final = 1.25
"""Wait at least this many leases, so that a dead node is detected and replaced before this check fails."""
_CONNECT_TIMEOUT_S: Final = 3.0
_RETRY_S: Final = 0.2
_MAX_PEERS: Final = 32
"""How many of the following nodes are checked, in addition to the first node, which hosts the store."""


async def check_peers(plan: LaunchPlan, lease_s: float) -> tuple[str, list[str]]:
    """Return an error message and the unreachable nodes; both are empty if every node accepts connections."""
    within_s = max(TIMEOUT_S, _MIN_WAIT_IN_LEASES * lease_s)
    # A peer with port 0 has no server to connect to, and so goes unchecked.
    peers = [peer for peer in _select_peers(plan) if peer.port]
    errors = await asyncio.gather(*(_try_connect(peer, within_s) for peer in peers))
    problems = [f"node {peer.node} at {peer.address} ({why})" for peer, why in zip(peers, errors, strict=True) if why]
    if not problems:
        return "", []

    message = (
        f"no connection to {format_list(problems, 3)} within {within_s:.0f} s; open all TCP ports between the "
        f"job's nodes in the firewall, or select another network with placement.interface"
    )
    return message, [peer.node for peer, why in zip(peers, errors, strict=True) if why]


def _select_peers(plan: LaunchPlan) -> list[Peer]:
    """Return the first node, and those that follow this one in a ring. Node 90 of 100 gets 91 to 99, and 0 to 22."""
    node_rank = plan.node_rank
    following = [*plan.peers[node_rank + 1 :], *plan.peers[:node_rank]][:_MAX_PEERS]
    first = plan.peers[:1] if node_rank else []
    return list(dict.fromkeys([*first, *following]))


async def _try_connect(peer: Peer, within_s: float) -> str:
    """Return why the peer has accepted no connection within this time, or "" once it does."""
    retrying = AsyncRetrying(
        retry=retry_if_exception_type(OSError),
        stop=stop_after_delay(within_s),
        wait=wait_fixed(_RETRY_S),
        reraise=True,
    )
    try:
        await retrying(_connect, peer)
    except TimeoutError:
        return "no response"
    except OSError as error:
        # A failed name lookup has a negative number, which `strerror` does not know.
        return (os.strerror(error.errno) if error.errno and error.errno > 0 else str(error)).lower()
    return ""


async def _connect(peer: Peer) -> None:
    _, writer = await asyncio.wait_for(asyncio.open_connection(peer.address, peer.port), _CONNECT_TIMEOUT_S)
    writer.close()
