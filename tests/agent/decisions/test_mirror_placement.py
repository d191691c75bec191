"""Where the mirrors go if nodes share hosts."""

import math
from collections import Counter
from itertools import product

import pytest

from zrun.agent.decisions.mirror_placement import place_mirrors
from zrun.wire.order import Peer


def place(hosts):
    return place_mirrors([Peer(f"{node}-{host}", host=host) for node, host in enumerate(hosts)])


@pytest.mark.parametrize("nodes", range(2, 8))
def test_in_every_layout_each_mirror_is_on_another_host_and_no_node_holds_more_than_it_must(nodes):
    for hosts in product("abc", repeat=nodes):
        largest = max(Counter(hosts).values())
        holders = place(hosts)
        if largest == nodes:
            assert holders == {}
            continue
        assert all(hosts[holders[node]] != hosts[node] for node in range(nodes)), hosts
        assert max(Counter(holders.values()).values()) == math.ceil(largest / (nodes - largest)), hosts


@pytest.mark.parametrize("hosts", ["abc", ["", "", ""]])
def test_nodes_that_share_no_host_form_a_ring(hosts):
    assert place(hosts) == {0: 1, 1: 2, 2: 0}
