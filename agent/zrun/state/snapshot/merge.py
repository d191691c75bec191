"""Assembles a snapshot from the memory of several nodes.

Each node describes its part, and every rank merges the descriptions. A remote file is named `FILE@NODE` and is read
through that node's agent.
"""

from collections.abc import Mapping, Sequence
from dataclasses import astuple
from pathlib import Path
from typing import Any

from zrun.core import env
from zrun.core.ipc.peer_snapshots import PeerFile, PeerMemory, Peers
from zrun.core.ipc.snapshots import PAGE, label
from zrun.core.storage.local import LocalFile
from zrun.core.storage.protocol import OpenFile
from zrun.state.snapshot.index import AssembledSnapshot, RankSnapshot, SnapshotIndex, SnapshotKey, StoredShard
from zrun.state.snapshot.page import Page, Record
from zrun.state.tensors.reader import CheckpointReader


def describe_node(memory: SnapshotIndex, key: SnapshotKey, node: int) -> dict[str, Any]:
    """Describe this node's part of a snapshot as JSON."""
    by_rank = [
        [
            {name: value for name, value in own.header.items() if name not in ("blocks", "spans")},
            [list(shard) for shard in own.shards],
        ]
        for own in memory.by_rank.get(key, {}).values()
    ]
    pages = [
        [rank, page.about, astuple(page.records[key.step])]
        for rank, page in memory.pages.items()
        if key.at_fault and page.about["attempt"] == key.attempt and key.step in page.records
    ]
    return {"node": node, "parts": by_rank, "pages": pages}


def merge_nodes(key: SnapshotKey, nodes: Sequence[Mapping[str, Any] | None], here: int) -> SnapshotIndex:
    """Merge the nodes' descriptions, ignoring None. Copies on node `here` are preferred."""
    memory = SnapshotIndex()
    by_rank = memory.by_rank.setdefault(key, {})
    for node in sorted(filter(None, nodes), key=lambda one: one["node"] != here):
        at = "" if node["node"] == here else f"@{node['node']}"
        for header, shards in node["parts"]:
            if header["rank"] not in by_rank:
                described = [StoredShard(*fields) for fields in shards]
                by_rank[header["rank"]] = RankSnapshot(
                    header, [shard._replace(file=shard.file + at) for shard in described]
                )
        for rank, about, record in node["pages"]:
            memory.pages.setdefault(rank, Page(about, {key.step: Record(*record)}, label(rank, PAGE) + at))
    return memory


class SnapshotReader(CheckpointReader):
    """Reads a snapshot from local and remote memory for one rank."""

    def __init__(self, snapshot: AssembledSnapshot, rank: int, world_size: int) -> None:
        super().__init__(Path("memory"), snapshot.manifest, rank, world_size)
        self._paths = snapshot.files
        self._peers: dict[int, PeerMemory] = {}

    def _hold(self) -> None:
        """No lock is needed: the shim keeps the files open."""

    def _opened(self, name: str) -> OpenFile:
        file, _, node = name.partition("@")
        if node:
            return PeerFile(self._peer(int(node)), file)
        return LocalFile(self._open.enter_context(Path(self._paths[file]).open("rb", buffering=0)).fileno())

    def _peer(self, node: int) -> PeerMemory:
        if node not in self._peers:
            peers = Peers.from_json(env.get(env.PEERS))
            self._peers[node] = PeerMemory(*peers.nodes[node], peers.key)
            self._open.callback(self._peers[node].close)
        return self._peers[node]
