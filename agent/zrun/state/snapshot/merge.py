"""Builds one index of a snapshot that is spread over the memory of several nodes.

Each rank that took the snapshot has left a *slot*, a file in its node's memory. A restore calls `describe_node` on each
node, exchanges the results, and passes them to `merge_nodes`. gather.py continues from that index.

Another node's slot is named `FILE@NODE`, and is read on demand through its agent.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from zrun.state.snapshot.contents import RankSnapshot, SnapshotKey
from zrun.state.snapshot.index import SnapshotIndex
from zrun.state.snapshot.open_files import SnapshotFiles, read_header


class _ListedSlot(NamedTuple):
    """What a node says about one of its slots. It travels as a JSON list."""

    rank: int
    file: str
    checksum: str
    is_sparse: bool
    """The slot is a mirror of another node's. It leaves out the shards that other hosts have too, as under DDP."""


def describe_node(memory: SnapshotIndex, key: SnapshotKey, node: int) -> dict[str, Any]:
    """List this node's slots of a snapshot as JSON."""
    slots = [
        _ListedSlot(rank, slot.file, slot.seal, is_sparse=(key, rank) in memory.sparse_mirrors)
        for rank, slot in memory.by_rank.get(key, {}).items()
    ]
    return {"node": node, "world": memory.world_sizes[key] if slots else 0, "slots": slots}


def merge_nodes(
    key: SnapshotKey, nodes: Sequence[Mapping[str, Any] | None], here: int, memory: SnapshotIndex
) -> SnapshotIndex:
    """Return an index of all nodes' slots. `nodes` has the results of `describe_node`, in which None is ignored.

    Of several slots for one rank, a complete one is preferred to a sparse one, and then one on this node, `here`.
    `memory` is this node's own index.
    """
    slots: dict[int, _ListedSlot] = {}
    merged = SnapshotIndex(files=memory.files)
    this_node_first = sorted(filter(None, nodes), key=lambda listing: listing["node"] != here)
    for listing in this_node_first:
        suffix = "" if listing["node"] == here else f"@{listing['node']}"
        if listing["slots"]:
            merged.world_sizes[key] = listing["world"]
        for rank, file, checksum, is_sparse in listing["slots"]:
            if rank not in slots or (slots[rank].is_sparse and not is_sparse):
                slots[rank] = _ListedSlot(rank, file + suffix, checksum, is_sparse)

    merged.sparse_mirrors = {(key, slot.rank) for slot in slots.values() if slot.is_sparse}
    merged.by_rank[key] = _LazySlots(slots, memory.files, memory.by_rank.get(key, {}))
    return merged


class _LazySlots(Mapping[int, RankSnapshot]):
    """The snapshot of each rank. Looking one up may raise OSError or CheckpointError.

    The headers of this node's slots, `local`, have been read already. A remote one is fetched at its first lookup.
    """

    def __init__(
        self, slots: dict[int, _ListedSlot], paths: Mapping[str, str], local: Mapping[int, RankSnapshot]
    ) -> None:
        self._slots = slots
        self._paths = paths
        self._loaded_snapshots = {
            rank: snapshot for rank, snapshot in local.items() if rank in slots and "@" not in slots[rank].file
        }

    def __getitem__(self, rank: int) -> RankSnapshot:
        if rank not in self._loaded_snapshots:
            _, name, checksum, _ = self._slots[rank]
            with SnapshotFiles(self._paths) as files:
                self._loaded_snapshots[rank] = RankSnapshot.of(
                    read_header(files.open(name), name, checksum), name, checksum
                )
        return self._loaded_snapshots[rank]

    def __contains__(self, rank: object) -> bool:
        return rank in self._slots

    def __iter__(self) -> Iterator[int]:
        return iter(self._slots)

    def __len__(self) -> int:
        return len(self._slots)
