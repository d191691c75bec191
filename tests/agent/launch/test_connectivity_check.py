"""The connectivity check between nodes before launch."""

import asyncio
import socket

import pytest

from zrun.agent.launch import connectivity_check
from zrun.wire.order import LaunchPlan, Peer


def plan(*ports: int, own: int = 0) -> LaunchPlan:
    peers = [Peer(f"n{number}", "127.0.0.1", port) for number, port in enumerate(ports)]
    return LaunchPlan(
        attempt=1, nnodes=len(peers), node_rank=own, nproc=1, master_addr="127.0.0.1", master_port=0, peers=peers
    )


@pytest.fixture(autouse=True)
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connectivity_check, "TIMEOUT_S", 0.5)
    monkeypatch.setattr(connectivity_check, "_CONNECT_TIMEOUT_S", 60.0)  # every port here accepts or refuses


def closed_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


def test_reachable_nodes_pass_the_check() -> None:
    with socket.create_server(("127.0.0.1", 0)) as there:
        port = int(there.getsockname()[1])
        assert asyncio.run(connectivity_check.check_peers(plan(closed_port(), port, port), 0.1)) == ("", [])


def test_a_node_that_cannot_be_connected_to_is_named_with_a_hint() -> None:
    with socket.create_server(("127.0.0.1", 0)) as there:
        port = int(there.getsockname()[1])
        output, nodes = asyncio.run(
            connectivity_check.check_peers(plan(port, closed_port(), closed_port(), own=1), 0.1)
        )
    assert output.startswith("no connection to node n2 at 127.0.0.1 (connection refused) within 0 s")
    assert nodes == ["n2"]
    assert "firewall" in output
    assert "placement.interface" in output


def test_a_node_that_accepts_a_little_later_is_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connectivity_check, "TIMEOUT_S", 60.0)

    async def late():
        port = closed_port()
        asked = asyncio.create_task(connectivity_check.check_peers(plan(1, port), 0.1))
        await asyncio.sleep(0.3)
        async with await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", port):
            return await asked

    assert asyncio.run(late()) == ("", [])


def test_a_node_of_a_large_job_checks_only_the_first_node_and_its_successors() -> None:
    ports = [closed_port()] * 1000
    output, nodes = asyncio.run(connectivity_check.check_peers(plan(*ports, own=990), 0.1))
    assert "no connection to node n0 " in output
    assert "node n991 " in output
    assert "29 more" in output
    assert len(nodes) == 32
