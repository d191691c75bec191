"""The addresses at which the nodes of an attempt reach each other."""

from zrun.decisions.job.membership.addresses import choose_addresses
from zrun.decisions.job.state import Member


def node(name: str, address: str, **networks: str) -> Member:
    return Member(name, address=address, networks=networks)


def test_agents_on_one_machine_keep_to_loopback() -> None:
    two = [node("a", "127.0.0.1", lo="127.0.0.1/8", eth0="10.0.0.1/24"), node("b", "127.0.0.1")]
    assert choose_addresses(two, "auto") == {"a": "127.0.0.1", "b": "127.0.0.1"}


def test_the_agent_beside_the_coordinator_is_reached_where_the_others_are() -> None:
    first = node("a", "127.0.0.1", lo="127.0.0.1/8", docker0="172.17.0.1/16", eth0="10.0.0.1/24")
    assert choose_addresses([first, node("b", "10.0.0.2")], "auto") == {"a": "10.0.0.1", "b": "10.0.0.2"}
    routed = node("c", "127.0.0.1", lo="127.0.0.1/8", eth0="10.9.0.1/24")
    assert choose_addresses([routed, node("b", "10.0.0.2")], "auto")["c"] == "10.9.0.1"


def test_the_others_may_have_host_names() -> None:
    first = node("a", "127.0.0.1", lo="127.0.0.1/8", eth0="10.0.0.1/24")
    assert choose_addresses([first, node("b", "gpu02")], "auto") == {"a": "10.0.0.1", "b": "gpu02"}


def test_a_named_interface_wins() -> None:
    two = [node("a", "10.0.0.1", ib0="10.1.0.1/24"), node("b", "10.0.0.2", ib0="fd00::2/64")]
    assert choose_addresses(two, "ib0") == {"a": "10.1.0.1", "b": "fd00::2"}
