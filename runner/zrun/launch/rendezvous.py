"""Interprets torchrun's rendezvous options: which node hosts the coordinator, where, and what each node is called."""

import hashlib
import itertools
import socket
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from errno import EADDRINUSE
from ipaddress import ip_address
from typing import Final
from urllib.parse import urlsplit

from zrun.core import env
from zrun.core.errors import UsageError
from zrun.core.host.ports import describe_holder
from zrun.launch.supervisor.backend import LOOPBACK
from zrun.spec.launchers.torchrun import read_integer
from zrun.spec.syntax.problem import Wrong, quoted

ANY_ADDRESS: Final = ("0.0.0.0", "::")  # noqa: S104 - as torchrun's store does; every request needs the token
ID_LABEL: Final = "rdzv-id"
"""The job's label that holds `--rdzv-id`, so that a joining node can compare its own with the first node's."""
DEFAULT_PORTS: Final = {"static": 29500, "c10d": 29400}
"""torchrun's default port for each backend. With `static`, the user numbers the nodes by `--node-rank`."""


@dataclass(frozen=True, slots=True)
class Rendezvous:
    """Where and how a job's nodes meet. `is_host` and the times come from `--rdzv-conf`."""

    host: str
    port: int
    id: str
    node_rank: int | None
    """None with the c10d backend, where the first node is the machine that `host` names."""
    is_host: bool | None
    """Whether this machine is the one that `host` names. With None, zrun finds that out."""
    timeout_s: int
    """How long to wait for the other nodes."""
    last_call_s: int
    """How long to wait for further nodes, once there are enough to start."""


@dataclass(frozen=True, slots=True)
class Node:
    """This node's name, and whether it hosts the coordinator. Node ranks follow the order of the names."""

    name: str
    hosts_coordinator: bool


def parse(options: Mapping[str, str], nodes: int, ignore: Callable[[str, str], None]) -> Rendezvous:
    """Read the options of a job with up to `nodes` nodes, by torchrun's rules of precedence.

    Calls `ignore(option, reason)` for each option that has no effect. Raises Wrong for an invalid one.
    """
    backend = options.get("rdzv-backend", "static")
    endpoint = options.get("rdzv-endpoint", "")
    is_static = backend == "static"
    if "standalone" in options:
        raise Wrong(f"--standalone runs on one node, but --nnodes is {nodes}", "keep one of the two")
    if backend not in DEFAULT_PORTS:
        hint = "use --rdzv-backend c10d --rdzv-endpoint FIRST_NODE"
        raise Wrong(f"--rdzv-backend {backend} is not supported: the first node hosts the coordinator", hint)

    if endpoint or not is_static:
        host, port = split_endpoint(endpoint or "localhost", DEFAULT_PORTS[backend])
        overridden = ("master-addr", "master-port") if is_static else ("master-addr", "master-port", "node-rank")
        for name in overridden:
            if name in options:
                ignore(f"--{name}", "as under torchrun, the --rdzv options take precedence")
    else:
        host = options.get("master-addr", "127.0.0.1").strip("[]")
        port = read_integer("--master-port", options.get("master-port", str(DEFAULT_PORTS[backend])), 65535)
    if not host or not port:
        raise Wrong(f"other nodes cannot find {host}:{port}", "give the first node's address and a fixed port")

    # The value is like `join_timeout=60,is_host=1`. Each key that is used is popped, and the rest are reported below.
    pairs = (pair.partition("=") for pair in options.get("rdzv-conf", "").split(",") if pair.strip())
    conf = {key.strip(): value.strip() for key, _, value in pairs}
    timeout = conf.pop("timeout", "900") if is_static else conf.pop("join_timeout", "600")
    rendezvous = Rendezvous(
        host=host,
        port=port,
        id=options.get("rdzv-id", "none") if not is_static else "",
        node_rank=read_integer("--node-rank", options.get("node-rank", "0"), nodes - 1) if is_static else None,
        is_host=conf.pop("is_host").lower() in ("1", "true", "t", "yes", "y") if "is_host" in conf else None,
        timeout_s=read_integer("--rdzv-conf", timeout),
        last_call_s=read_integer("--rdzv-conf", conf.pop("last_call_timeout", "30")),
    )

    for key in conf:
        ignore(f"--rdzv-conf {key}", "zrun's coordinator replaces the rendezvous store")
    if "local-addr" in options:
        ignore("--local-addr", "each node uses its route to the first; see placement.interface")
    return rendezvous


def split_endpoint(endpoint: str, default_port: int) -> tuple[str, int]:
    try:
        url = urlsplit(f"//{endpoint.strip()}")
        port = url.port
    except ValueError:
        raise Wrong(f"--rdzv-endpoint {quoted(endpoint)} is not an address", "HOST or HOST:PORT") from None
    return url.hostname or "", default_port if port is None else port


def resolve(host: str) -> list[str]:
    """Return the host's addresses, IPv4 first. A pod's name may not resolve yet."""
    try:
        entries = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError):
        return []
    addresses = {str(socket_address[0]) for *_, socket_address in entries}
    return sorted(addresses, key=lambda address: (":" in address, address))


@contextmanager
def claim_node(rendezvous: Rendezvous, nodes: int) -> Iterator[Node]:
    """Name this node. Commands that share a machine are numbered, by an abstract socket held during the block.

    With `--node-rank 3`, the name is 3-HOST. Without node ranks, the first node is 0-HOST, and any other is HOST.
    Further commands on the same machine are HOST-2, HOST-3 and so on.
    """
    own_name = env.get("SLURMD_NODENAME") or socket.gethostname()
    if (rank := rendezvous.node_rank) is not None:
        digits = len(str(nodes - 1))  # so that the names sort by rank
        yield Node(f"{rank:0{digits}}-{own_name}", hosts_coordinator=rank == 0)
        return

    is_host = rendezvous.is_host
    if is_host is None:
        is_host = rendezvous.host == socket.gethostname().lower() or bool(local_addresses(rendezvous.host))

    # Number 0 is the first node, so only a command on the endpoint's machine may claim it.
    key = hashlib.sha256(f"{rendezvous.port} {rendezvous.id!a}".encode()).hexdigest()[:16]
    with socket.socket(socket.AF_UNIX) as claim:
        for number in itertools.count(0 if is_host else 1):
            try:
                # The leading NUL makes the name abstract: it has no file, and is free again when the process ends.
                claim.bind(f"\0zrun-node-{key}-{number}")
                break
            except OSError as error:
                if error.errno != EADDRINUSE:
                    raise

        if number == 0:
            yield Node(f"0-{own_name}", hosts_coordinator=True)
        elif number == 1:
            yield Node(own_name, hosts_coordinator=False)
        else:
            yield Node(f"{own_name}-{number}", hosts_coordinator=False)


def listen_address(rendezvous: Rendezvous) -> str:
    """Return the wildcard address for the first node's coordinator. Raises UsageError if the port is taken.

    Like torchrun's store, it listens on all interfaces: other nodes may know this one by another address.
    """
    any_ipv4, any_ipv6 = ANY_ADDRESS
    resolved = resolve(rendezvous.host)
    # IPv4 addresses come first, so this chooses IPv6 only for a host that has nothing else.
    address = any_ipv6 if resolved and ":" in resolved[0] else any_ipv4
    try:
        _try_bind(address, rendezvous.port)
    except OSError as error:
        why = f"it is held by {holder}" if (holder := describe_holder(rendezvous.port)) else error.strerror
        hint = "choose another port on all nodes, and check that only one of them has --node-rank 0"
        raise UsageError(f"cannot listen on port {rendezvous.port}: {why}", hint) from error
    return address


def published_address(rendezvous: Rendezvous) -> str:
    """Return the first node's address for its own agent and for clients, or "" if its host name will do."""
    if routable := [address for address in local_addresses(rendezvous.host) if not ip_address(address).is_loopback]:
        return routable[0]
    # The endpoint is `localhost`, say, or another machine that forwards to this one. The host name will do if it
    # resolves to this machine, which in a container it may not.
    return "" if local_addresses(socket.gethostname()) else LOOPBACK


def local_addresses(host: str) -> list[str]:
    """Return those of the host's addresses that belong to this machine."""
    addresses = []
    for address in resolve(host):
        with suppress(OSError):  # another machine's
            # Binding, here to any free port, works only with one of this machine's own addresses.
            _try_bind(address, 0)
            addresses.append(address)
    return addresses


def _try_bind(address: str, port: int) -> None:
    with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        probe.bind((address, port))
