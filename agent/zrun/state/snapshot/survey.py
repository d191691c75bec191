"""Finds a job's snapshots and their writers on all its nodes, when there are no ranks to exchange what they hold.

A *writer* is a node's process that turns a snapshot into a checkpoint (persist.py). A *slot* holds one rank's part of a
snapshot. A *mirror* is a slot's copy on another node. A mirror is *sparse* if it leaves out the shards that other ranks
have too, as under DDP. A SnapshotKey names a snapshot by its attempt and step.
"""

from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from typing import Final

from zrun.core import env
from zrun.core.errors import CheckpointError
from zrun.core.ipc.peer_snapshots import WRITER_STARTING, PeerListing, PeerMemory, Peers
from zrun.state.snapshot.contents import RankSnapshot, SnapshotKey
from zrun.state.snapshot.files import find_local_files
from zrun.state.snapshot.index import SnapshotIndex, build_index
from zrun.state.snapshot.open_files import SnapshotFiles, read_header

_ASKED_AT_ONCE: Final = 32


class SnapshotSurvey:
    """Asks every agent for its list of slots. Headers are large, so they are read for one snapshot at a time.

    A node that does not answer within `timeout_s` is left out from then on, because its neighbour may have mirrored
    what it held.
    """

    def __init__(self, job: str, node_rank: int, timeout_s: float) -> None:
        self._node_rank = node_rank
        self._timeout_s = timeout_s
        self._local = build_index(find_local_files(), job)
        """The index of this node's slots. `by_rank[key][rank]` is one slot."""
        self._peers = Peers.from_json(env.get(env.PEERS))
        """Its `nodes` has the (address, port) of each agent, by node rank. Its `key` is the secret for asking them."""
        self.nodes = max(1, len(self._peers.nodes))
        self.unreachable_node_errors: list[str] = []
        self._listings = self._ask_all(node for node in range(self.nodes) if node != node_rank)
        """The answer of each other node, by node rank. Its `copies` are the slots and mirrors that the node holds."""

    def _ask_all(self, nodes: Iterable[int]) -> dict[int, PeerListing]:
        with ThreadPoolExecutor(_ASKED_AT_ONCE) as pool:
            answers = {node: pool.submit(self._ask, node) for node in nodes}

        listings = {}
        for node, answer in answers.items():
            try:
                listings[node] = answer.result()
            except OSError as error:
                self.unreachable_node_errors.append(f"the node at {self._peers.nodes[node][0]} did not answer: {error}")
        return listings

    def _ask(self, node: int) -> PeerListing:
        with closing(PeerMemory(*self._peers.nodes[node], self._peers.key, self._timeout_s)) as peer:
            return peer.listing()

    def keys(self) -> list[SnapshotKey]:
        """Return the snapshots of which any node holds a part, newest first."""
        keys = set(self._local.by_rank)
        for listing in self._listings.values():
            keys.update(SnapshotKey(copy.attempt, copy.step) for copy in listing.copies)
        return sorted(keys, key=lambda key: key.newest_first_key)

    def ask_writers(self, key: SnapshotKey, layout_id: str) -> dict[int, set[int]]:
        """Ask the nodes again. Return those that share the writing of a snapshot, each with the ranks that it holds.

        `layout_id` identifies this node's plan of the checkpoint's files. Another node counts if its writer has the
        same plan, or is still starting and has none yet.
        """
        self._listings = self._ask_all(self._listings)
        writers = {self._node_rank: set(self._local.by_rank.get(key, ()))}
        for node, listing in self._listings.items():
            if listing.disk_write_plan_id in {layout_id, WRITER_STARTING}:
                writers[node] = {copy.rank for copy in listing.copies if (copy.attempt, copy.step) == key}
        return writers

    def index(self, key: SnapshotKey) -> SnapshotIndex:
        """Return an index of one snapshot, with the best slot for each rank.

        It begins with this node's slots. Another node's is used for a rank that has none so far, or only a sparse one.
        """
        local = self._local
        slots = dict(local.by_rank.get(key, {}))
        index = SnapshotIndex(
            by_rank={key: slots},
            files=local.files,
            world_sizes=dict(local.world_sizes),
            sparse_mirrors=set(local.sparse_mirrors),
        )
        copies = [(node, copy) for node, listing in self._listings.items() for copy in listing.copies]

        with SnapshotFiles({}) as files:
            for node, copy in copies:
                has_whole_copy = copy.rank in slots and (key, copy.rank) not in index.sparse_mirrors
                if (copy.attempt, copy.step) != key or has_whole_copy:
                    continue

                name = f"{copy.name}@{node}"  # `files.open` reads a name of this form from that node
                with suppress(OSError, CheckpointError):  # the snapshot then turns out to be incomplete
                    header = read_header(files.open(name), name, copy.seal)
                    slots[copy.rank] = RankSnapshot.of(header, name, copy.seal)
                    index.world_sizes[key] = header["world_size"]
                    index.sparse_mirrors.discard((key, copy.rank))
                    if header.get("absent"):  # the shards that this copy leaves out
                        index.sparse_mirrors.add((key, copy.rank))
        return index
