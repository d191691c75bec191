"""Chooses an address for each node of an attempt on a network that all of them share.

An agent on the coordinator's host may have joined over loopback, where other nodes cannot reach it.

A node reports its `address`, and its `networks` by interface, such as {"eth0": "10.0.0.5/24"}.
"""

from collections.abc import Mapping, Sequence
from ipaddress import IPv4Interface, IPv6Interface, ip_address, ip_interface

from zrun.decisions.job.state import Member


def choose_addresses(nodes: Sequence[Member], interface: str) -> dict[str, str]:
    """Return the address of each node.

    `interface` is `placement.interface`; a node that lacks it keeps its reported address.
    """
    if interface != "auto":
        return {node.name: _interface_address(node.networks, interface) or node.address for node in nodes}

    remote_addresses = [node.address for node in nodes if node.address and not _is_loopback(node.address)]
    addresses = {}
    for node in nodes:
        # If all nodes have joined over loopback, they share one host, and can keep that address.
        if remote_addresses and _is_loopback(node.address):
            addresses[node.name] = _find_shared_address(node.networks, remote_addresses) or node.address
        else:
            addresses[node.name] = node.address
    return addresses


def move_first_node(first: Member, addresses: dict[str, str]) -> dict[str, str]:
    """Return `addresses`, with that of the `first` node, the coordinator's, moved to the other nodes' network.

    The other nodes' addresses are known to work, because they have reached the coordinator. The first node's is only
    what its name resolves to locally, which may be on another network.
    """
    try:
        others = [ip_address(address) for name, address in addresses.items() if name != first.name]
    except ValueError:
        return addresses  # a host name does not show its network

    interfaces = [ip_interface(address) for address in first.networks.values()]
    shared_addresses = []
    for interface in interfaces:
        reaches_others = bool(others) and all(ip in interface.network for ip in others)
        if reaches_others and not interface.ip.is_loopback:
            shared_addresses.append(str(interface.ip))

    # No better address is known, or the present one is already on the others' network.
    if not shared_addresses or addresses[first.name] in shared_addresses:
        return addresses
    return addresses | {first.name: shared_addresses[0]}


def _find_shared_address(networks: Mapping[str, str], others: Sequence[str]) -> str:
    """Return an address on one of the other nodes' networks, or else any address except loopback."""
    interfaces = [ip_interface(address) for address in networks.values()]
    candidates = [interface for interface in interfaces if any(_is_on(interface, other) for other in others)]
    if not candidates:
        candidates = [interface for interface in interfaces if not interface.ip.is_loopback]
    return str(candidates[0].ip) if candidates else ""


def _is_on(interface: IPv4Interface | IPv6Interface, address: str) -> bool:
    try:
        return ip_address(address) in interface.network
    except ValueError:
        return False  # a host name does not show its network


def _interface_address(networks: Mapping[str, str], interface: str) -> str:
    return str(ip_interface(networks[interface]).ip) if interface in networks else ""


def _is_loopback(address: str) -> bool:
    try:
        return ip_address(address).is_loopback
    except ValueError:
        return False  # a host name was chosen deliberately
