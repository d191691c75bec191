"""Lists this node's network interfaces and selects one for the ranks of a multi-node job.

By default Gloo uses the address that the host name resolves to, which is often loopback.
"""

import ipaddress
import socket
from collections.abc import Collection, Mapping
from typing import Final

import psutil

from zrun.wire.order import LaunchPlan

GLOO: Final = "GLOO_SOCKET_IFNAME"
NCCL: Final = "NCCL_SOCKET_IFNAME"


def networks() -> dict[str, str]:
    """Map each interface to its address and prefix. Prefers IPv4 and skips link-local addresses."""
    interfaces: dict[str, str] = {}
    for name, addresses in psutil.net_if_addrs().items():
        candidates = [
            _with_prefix(entry.address, entry.netmask)
            for family in (socket.AF_INET, socket.AF_INET6)
            for entry in addresses
            if entry.family == family
        ]
        usable = [text for text in candidates if text and not ipaddress.ip_interface(text).is_link_local]
        if usable:
            interfaces[name] = usable[0]
    return interfaces


def choose_address(address: str, known: Mapping[str, str], variables: Mapping[str, str]) -> str:
    """Return this node's address on an interface that the user chose for gloo or NCCL, or else `address`.

    Other networks may be closed to everything but the rendezvous port. `known` is the result of `networks`.
    """
    own = {name: ipaddress.ip_interface(text).ip for name, text in known.items()}
    # Keep the addresses that other nodes can reach, and that have the IP version of `address`.
    usable = {name: str(ip) for name, ip in own.items() if not ip.is_loopback and (ip.version == 6) == (":" in address)}

    gloo = variables.get(GLOO, "")
    nccl = variables.get(NCCL, "")
    # Gloo's variable lists exact names, which NCCL's syntax marks with "=".
    chosen = _match(f"={gloo}", usable) or _chosen_for_nccl(nccl, usable, address)
    addresses = [usable[name] for name in chosen]
    # Change the address only if the user has chosen interfaces, and it is on none of them.
    return addresses[0] if addresses and address not in addresses else address


def _chosen_for_nccl(selection: str, usable: Mapping[str, str], address: str) -> list[str]:
    """Return the interfaces that NCCL_SOCKET_IFNAME asks for. After `^`, it lists those to avoid."""
    if not selection.startswith("^"):
        return _match(selection, usable)

    excluded = _match(selection[1:], usable)
    if address not in (usable[name] for name in excluded):
        return []  # an exclusion matters only if it concerns the present interface
    return [name for name in usable if name not in excluded]


def _match(selection: str, names: Collection[str]) -> list[str]:
    """Return the interfaces that a list in NCCL's syntax selects: prefixes, or exact names after `=`."""
    exact = selection.startswith("=")
    patterns = filter(None, selection.removeprefix("=").split(","))
    if exact:
        return [pattern for pattern in patterns if pattern in names]
    return [name for pattern in patterns for name in names if name.startswith(pattern)]


def rank_variables(plan: LaunchPlan, known: Mapping[str, str], *, explicit: bool = False) -> dict[str, str]:
    """Return the variables that select the interface with this node's address, if it has peers and such an interface.

    NCCL's variable is set only for an `explicit` choice by the user, because it overrides nccl.conf and NCCL's
    preference for InfiniBand.
    """
    if plan.nnodes == 1 or plan.node_rank >= len(plan.peers):
        return {}
    own = plan.peers[plan.node_rank].address
    name = next((name for name, text in known.items() if text.partition("/")[0] == own), "")
    if not name:
        return {}
    return {GLOO: name, NCCL: f"={name}"} if explicit else {GLOO: name}


def _with_prefix(address: str, mask: str | None) -> str:
    """Return "10.0.0.5/24" for the mask 255.255.255.0, or "" if either is invalid. A zone like `%eth0` is dropped."""
    try:
        bits = int(ipaddress.ip_address(mask or "")).bit_count()
        return str(ipaddress.ip_interface(f"{address.partition('%')[0]}/{bits}"))
    except ValueError:
        return ""
