"""Which of a node's addresses its peers use."""

import pytest

from zrun.agent.host.networks import GLOO, NCCL, choose_address
from zrun.decisions.job.membership.addresses import move_first_node
from zrun.decisions.job.state import Member

KNOWN = {"lo": "127.0.0.1/8", "eth0": "10.0.0.1/24", "eth1": "10.1.0.1/24", "ib0": "10.2.0.1/24"}


@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        ({}, "10.1.0.1"),
        ({GLOO: "ib0,eth0", NCCL: "eth"}, "10.2.0.1"),
        ({GLOO: "lo"}, "10.1.0.1"),
        ({GLOO: "missing0", NCCL: "ib"}, "10.2.0.1"),
        ({NCCL: "eth"}, "10.1.0.1"),
        ({NCCL: "=eth0"}, "10.0.0.1"),
        ({NCCL: "=ib"}, "10.1.0.1"),
        ({NCCL: "^docker,lo"}, "10.1.0.1"),
        ({NCCL: "^eth"}, "10.2.0.1"),
    ],
)
def test_the_users_interface_replaces_the_route_to_the_coordinator(variables, expected):
    assert choose_address("10.1.0.1", KNOWN, variables) == expected


@pytest.mark.parametrize(("other", "expected"), [("10.2.0.2", "10.2.0.1"), ("10.9.0.2", "10.0.0.1")])
def test_the_first_node_moves_to_the_others_network_if_it_is_on_it(other, expected):
    chosen = move_first_node(Member("a", networks=KNOWN), {"a": "10.0.0.1", "b": other})
    assert chosen == {"a": expected, "b": other}
