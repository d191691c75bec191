"""Connects the ranks in a tree, over which zrun's own agreement travels.

A rank has a connection to its parent and to at most four children, whatever the size of the job. Each is a gloo backend
of two ranks, so it uses the network that the script's own gloo groups would. It is not a process group:
torch.distributed does not list it, and the collective recorders do not see it.

Every subtree is a range of ranks, with the first as its root. Of 9 ranks, rank 0 has the children 1, 3, 5 and 7, and
each of those has the next rank as its child.

Each Consensus (consensus.py) calls `open_channel`. Channels share the connections, and gloo's tags keep their messages
apart. A rank that cannot take part any more calls `disconnect`, so that the others raise instead of waiting for it.
"""

import ctypes
import socket
import struct
import threading
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import Any, Final, Protocol

import torch
import torch.distributed as dist

from zrun.core import env

_MAX_CHILDREN: Final = 4
_TIMEOUT: Final = timedelta(hours=2)
"""The longest wait for a peer. It can be this long, because the watchdog detects a hang sooner."""
_CONNECT_TIMEOUT: Final = timedelta(seconds=90)
_LENGTH: Final = struct.Struct("<Q")
_FIRST_TRANSFER_BYTES: Final = 512
"""The size of a message's first transfer, which holds its length and usually all of it."""
_UNUSED_TAG: Final = 0
"""Nothing is sent with this tag, so a receive on it always times out. `Tree.close` relies on that."""
_GREETING_TAG: Final = 1
"""For the bytes that are exchanged while connecting. Channels use the higher tags."""
_leaked: Final[set[int]] = set()
_trees: Final[list["Tree"]] = []
"""The trees so far, one for each default process group. The last is in use."""
_lasting_trees: Final[list["Tree"]] = []
"""The same for the channels that `disconnect` leaves open."""
_disconnected = threading.Event()


class Channel(Protocol):
    """Ordered messages to and from a rank's neighbours. Both methods raise RuntimeError if a peer has died."""

    def send(self, peer: int, message: bytes) -> None: ...

    def receive(self, peer: int) -> bytes: ...


def subtrees(ranks: range) -> list[range]:
    """Split a tree, whose root is its first rank, into the trees of that rank's children."""
    size = max(1, -(-(len(ranks) - 1) // _MAX_CHILDREN))  # ranks per child, rounded up
    return [ranks[start : start + size] for start in range(1, len(ranks), size)]


def neighbours(rank: int, world_size: int) -> tuple[int | None, list[range]]:
    """A rank's parent, and the trees of its children."""
    parent = None
    ranks = range(world_size)
    while ranks.start != rank:
        parent = ranks.start
        ranks = next(tree for tree in subtrees(ranks) if rank in tree)
    return parent, subtrees(ranks)


def open_channel(rank: int, world_size: int, *, lasting: bool = False) -> tuple[Channel, int]:
    """A new channel, and a number that tells it from the others. All ranks must open theirs in the same order.

    The first one connects the tree, and raises RuntimeError on every rank if any of them cannot reach a neighbour.
    `lasting` channels have a tree of their own, which `disconnect` leaves open. Over one of those, the ranks can still
    find out whether any of them has disconnected.
    """
    trees = _lasting_trees if lasting else _trees
    if not trees or trees[-1].group is not dist.group.WORLD:
        tree = Tree(rank, dist.group.WORLD)
        trees.append(tree)
        tree.connect(world_size, f"zrun-{'lasting' if lasting else 'tree'}-{len(trees)}")

    channel = trees[-1].channel()
    # The two trees use the same tags, so ordinary channels get the even numbers and lasting channels the odd ones.
    return channel, 2 * channel.tag + lasting


def disconnect() -> None:
    """Make the current or next exchange of every rank raise RuntimeError. Never raises."""
    _disconnected.set()
    for tree in _trees:
        tree.close(f"connection closed by peer: rank {tree.rank} has left zrun's exchanges")


def has_disconnected() -> bool:
    return _disconnected.is_set()


def reconnect() -> None:
    """Give later channels a new tree. Call it on every rank, once any has disconnected. Old channels stay closed."""
    disconnect()
    _disconnected.clear()
    # The old trees stay in the list, because its length names the next one.
    for tree in _trees:
        tree.group = None


class Tree:
    """A rank's connections, which its channels share, each under its own tag. Threads may use different channels.

    When one connection fails, the rank closes the others. The failure so reaches every rank that is waiting, and not
    only the neighbours of the one that died.
    """

    def __init__(self, rank: int, group: Any) -> None:
        self.rank = rank
        self.group = group
        """The default process group whose ranks it connects, or None once it must get no more channels."""
        self._edges: dict[int, Any] = {}
        """The gloo backend that leads to each peer. Within it, the lower of the two ranks is rank 0."""
        self._sockets: set[tuple[int, str]] = set()
        """The sockets behind the edges, which `close` shuts down, such as `(17, "socket:[40213]")`."""
        self._tag = _GREETING_TAG
        """The highest tag in use."""
        self._failure: str | None = None

    def connect(self, world_size: int, prefix: str) -> None:
        """Connect to the parent and then to each child, and wait until all ranks have done so."""
        store = dist.distributed_c10d._get_default_store()  # noqa: SLF001 - no public name
        parent, child_subtrees = neighbours(self.rank, world_size)
        children = [tree.start for tree in child_subtrees]
        peers = children if parent is None else [parent, *children]

        try:
            options = _options()
            for peer in peers:
                self._await_peer(store, prefix, peer)
                self._open_edge(store, prefix, peer, options)
        except RuntimeError as error:
            self.close(str(error))
            # The peers may be waiting for this rank in `_await_peer`.
            for peer in peers:
                store.set(f"{prefix}/{self.rank}-{peer}", "failed")
            raise

        # A barrier: one byte travels up the tree, and one down again.
        for peer in reversed(peers):
            self.transfer(peer, _GREETING_TAG, bytearray(1), send=peer == parent)
        for peer in peers:
            self.transfer(peer, _GREETING_TAG, bytearray(1), send=peer != parent)

    def _await_peer(self, store: Any, prefix: str, peer: int) -> None:
        """Meet the peer in the store first. It may come hours later, while connecting has a short timeout."""
        store.set(f"{prefix}/{self.rank}-{peer}", "here")
        peers_key = f"{prefix}/{peer}-{self.rank}"
        store.wait([peers_key], _TIMEOUT)
        if store.get(peers_key) != b"here":
            raise RuntimeError(f"connection closed by peer: rank {peer} could not reach its neighbours")

    def _open_edge(self, store: Any, prefix: str, peer: int, options: Any) -> None:
        child = max(self.rank, peer)
        is_child = self.rank == child
        edge_store = vars(dist)["PrefixStore"](f"{prefix}/{child}", store)
        # gloo does not tell which socket it opens, so compare the process's sockets before and after.
        sockets_before = _open_sockets()

        rank_in_edge = 1 if is_child else 0
        self._edges[peer] = _gloo()(edge_store, rank_in_edge, 2, options)
        leak_group(self._edges[peer])
        # With TORCH_GLOO_LAZY_INIT, gloo connects only at the first transfer.
        self.transfer(peer, _GREETING_TAG, bytearray(1), send=is_child)
        # If another thread has opened a socket too, ours is unknown. `close` then relies on gloo's timeout alone.
        if len(opened := _open_sockets() - sockets_before) == 1:
            self._sockets |= opened

    def channel(self) -> "_TaggedChannel":
        self._tag += 1
        return _TaggedChannel(self, self._tag)

    def transfer(self, peer: int, tag: int, data: bytearray, *, send: bool) -> None:
        """Send or fill `data`, and wait until that is done."""
        if self._failure is not None:
            raise RuntimeError(self._failure)
        edge = self._edges[peer]
        peer_in_edge = int(peer > self.rank)
        try:
            start_transfer = edge.send if send else edge.recv
            start_transfer([torch.frombuffer(data, dtype=torch.uint8)], peer_in_edge, tag).wait(_TIMEOUT)
        except RuntimeError as error:
            if self._failure is not None:  # closing looks like a timeout, which is not what happened
                raise RuntimeError(self._failure) from None
            self.close(str(error))
            raise

    def close(self, reason: str) -> None:
        """Close all connections, and make later transfers raise with `reason`.

        gloo has no call for this, but closes a connection on which a wait has timed out.

        The peer would not notice that while a forked DataLoader worker has the socket too, so it is shut down first.
        """
        self._failure = self._failure or reason
        for handle, _ in self._sockets & _open_sockets():  # gloo may have closed some, and the number be reused
            ctypes.CDLL(None).shutdown(handle, socket.SHUT_RDWR)
        for peer, edge in self._edges.items():
            with suppress(RuntimeError):
                buffer = torch.frombuffer(bytearray(1), dtype=torch.uint8)
                edge.recv([buffer], int(peer > self.rank), _UNUSED_TAG).wait(timedelta(milliseconds=1))


class _TaggedChannel:
    """Sends messages of any length, although gloo's receiver must know the size of each transfer in advance."""

    def __init__(self, tree: Tree, tag: int) -> None:
        self._tree = tree
        self.tag = tag

    def send(self, peer: int, message: bytes) -> None:
        data = bytearray(_LENGTH.pack(len(message))) + message
        self._tree.transfer(peer, self.tag, data[:_FIRST_TRANSFER_BYTES].ljust(_FIRST_TRANSFER_BYTES), send=True)
        if len(data) > _FIRST_TRANSFER_BYTES:
            self._tree.transfer(peer, self.tag, data[_FIRST_TRANSFER_BYTES:], send=True)

    def receive(self, peer: int) -> bytes:
        data = bytearray(_FIRST_TRANSFER_BYTES)
        self._tree.transfer(peer, self.tag, data, send=False)
        end = _LENGTH.size + _LENGTH.unpack_from(data)[0]
        if rest := bytearray(max(0, end - _FIRST_TRANSFER_BYTES)):
            self._tree.transfer(peer, self.tag, rest, send=False)
        return bytes(data[_LENGTH.size : end] + rest)


def leak_group(group: Any) -> None:
    """Keep a group's memory until the process ends.

    torch 2.13 deadlocks when the last owner of a gloo group lets go of it with the GIL held: its destructor joins
    gloo's threads, while one of them waits for the GIL to drop a tensor.
    """
    if group is not None and id(group) not in _leaked:
        _leaked.add(id(group))
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(group))


def release_group(group: Any) -> None:
    """Undo `leak_group`, for a group whose threads are idle."""
    if id(group) in _leaked:
        _leaked.remove(id(group))
        ctypes.pythonapi.Py_DecRef(ctypes.py_object(group))


def _open_sockets() -> set[tuple[int, str]]:
    """The descriptor and the name of each socket of this process."""
    sockets = set()
    with suppress(OSError):
        for link in Path("/proc/self/fd").iterdir():
            with suppress(OSError):
                if (name := str(link.readlink())).startswith("socket:"):
                    sockets.add((int(link.name), name))
    return sockets


def _gloo() -> Any:
    """Return gloo's backend class. It is looked up late, because torch can be built without gloo."""
    return vars(dist)["ProcessGroupGloo"]


def _options() -> Any:
    """Options with which all edges share one listening socket. The public constructor opens one for each."""
    gloo = _gloo()
    interface = env.get("GLOO_SOCKET_IFNAME").partition(",")[0]
    # Like torch, ignore a name of a single character.
    device = gloo.create_device(interface=interface) if len(interface) > 1 else gloo.create_default_device()
    options = gloo._Options()  # noqa: SLF001
    options._devices = [device]  # noqa: SLF001
    options._threads = 1  # noqa: SLF001
    options._timeout = _CONNECT_TIMEOUT  # noqa: SLF001
    return options
