"""Finds out whether a disconnected agent has died, so that its node can be replaced without waiting for a lease.

An agent listens on its peer port for as long as it lives. If its host refuses a connection there, the agent is gone and
its shim kills the ranks. Any other outcome proves nothing.
"""

import asyncio
from typing import Final

from zrun.coordinator.cluster.state import ClusterState
from zrun.coordinator.nodes.table import NodeEntry

DELAYS_S: Final = (0.2, 1.0, 3.0)
"""The pauses before each try. A dying process closes its sockets one after another."""
CONNECT_S: Final = 2.0
_LAST_PORT: Final = 65535


async def probe_agent(cluster: ClusterState, node_entry: NodeEntry, remote_host: str) -> None:
    """Set `node_entry.found_dead_at` if the agent's port refuses connections. It had connected from `remote_host`."""
    report = node_entry.report
    closed_at = node_entry.disconnected_at
    # Behind a proxy or NAT, the address that the agent reports may belong to another machine here.
    # An IPv6 socket shows the IPv4 client 10.0.0.5 as ::ffff:10.0.0.5.
    if (
        report is None
        or not 0 < report.peer_port <= _LAST_PORT
        or report.address != remote_host.removeprefix("::ffff:")
    ):
        return

    for delay_s in DELAYS_S:
        await asyncio.sleep(delay_s)
        if node_entry.disconnected_at != closed_at or not cluster.jobs_by_node.get(node_entry.node):
            return  # the agent has reconnected, or no job needs the answer
        if await _is_refused(report.address, report.peer_port) and node_entry.disconnected_at == closed_at:
            node_entry.found_dead_at = cluster.silence_clock.now
            cluster.log.warning("agent died", node=node_entry.node, why="its host refuses connections to its port")
            return


async def _is_refused(host: str, port: int) -> bool:
    try:
        _, writer = await asyncio.wait_for(asyncio.open_connection(host, port), CONNECT_S)
    except OSError as error:
        return isinstance(error, ConnectionRefusedError)
    writer.close()
    return False
