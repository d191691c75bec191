"""Listing network interfaces and selecting one for the ranks."""

from zrun.agent.host.networks import networks, rank_variables
from zrun.wire.order import LaunchPlan, Peer

KNOWN = {"lo": "127.0.0.1/8", "eth0": "10.0.0.2/24"}


def plan(nnodes: int = 2) -> LaunchPlan:
    peers = [Peer("a", "10.0.0.1"), Peer("b", "10.0.0.2")][-nnodes:]
    return LaunchPlan(1, nnodes - 1, nnodes, 1, "10.0.0.1", 0, peers)


def test_loopback_is_known_with_its_prefix() -> None:
    assert networks()["lo"] == "127.0.0.1/8"


def test_multi_node_ranks_get_the_interface_with_their_nodes_address() -> None:
    assert rank_variables(plan(), KNOWN) == {"GLOO_SOCKET_IFNAME": "eth0"}
    assert rank_variables(plan(), KNOWN, explicit=True) == {"GLOO_SOCKET_IFNAME": "eth0", "NCCL_SOCKET_IFNAME": "=eth0"}


def test_a_single_node_or_unknown_address_selects_no_interface() -> None:
    assert rank_variables(plan(1), KNOWN) == {}
    assert rank_variables(plan(), {"lo": "127.0.0.1/8"}) == {}
