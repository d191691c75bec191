"""Describes the content of a *slot*, a file in memory with one rank's copy of one step.

A *mirror* is another node's copy of a slot. `RankSnapshot` reads the shards of either from these keys of its header:

    blocks, spans    the metadata of each shard that the slot stores, and its (start, end, digest)
    absent           in a mirror, the indices of the shards whose bytes were left out
    equal_on         (ranks, indices) for shards that ranks on other nodes have too
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, NamedTuple

from zrun.core.ipc.snapshots import SlotHeader
from zrun.formats.checkpoint.catalog import Sizes, unpack_ranks
from zrun.formats.checkpoint.manifest import Chunk
from zrun.state.tensors.families import ShardMetadata


class SnapshotKey(NamedTuple):
    """Identifies a snapshot."""

    attempt: int
    step: int

    @property
    def newest_first_key(self) -> tuple[int, int]:
        return -self.step, -self.attempt


Place = tuple[str, Sizes, Sizes]
"""Identifies a shard on any rank: its tensor's name, its offsets in that tensor, and its own shape."""


class StoredShard(NamedTuple):
    """A shard's metadata and the location of its bytes. `shape` is the whole tensor's, and `local` the shard's."""

    name: str
    dtype: str
    shape: list[int]
    offsets: list[int]
    local: list[int]
    copies: str
    """How it relates to the same shard on other ranks, such as being kept equal by DDP. A value of Replication."""
    file: str = ""
    """The slot that has the bytes, at [start, end). Empty if a mirror has left them out."""
    start: int = 0
    end: int = 0
    digest: str = ""

    @property
    def place(self) -> Place:
        return self.name, tuple(self.offsets), tuple(self.local)

    @property
    def metadata(self) -> ShardMetadata:
        """The description by which shards of different ranks are matched.

        A `tag` would keep shards with different `copies` apart. Here their digests alone decide, so it is empty.
        """
        return ShardMetadata(self.name, self.dtype, tuple(self.shape), tuple(self.offsets), tuple(self.local), tag="")

    @property
    def chunk(self) -> Chunk:
        """The shard as a manifest lists it."""
        return Chunk(self.file, self.start, self.end, self.offsets, self.local, self.digest)


@dataclass(frozen=True)
class RankSnapshot:
    """A rank's shards at one step. If they were gathered from several slots, `file` and `seal` are empty."""

    header: SlotHeader
    shards: list[StoredShard]
    file: str = ""
    seal: str = ""
    """The checksum that marks the slot as complete."""

    @classmethod
    def of(cls, header: SlotHeader, file: str, seal: str) -> "RankSnapshot":
        """Describe the slot `file` from its header."""
        shards = _stored_shards(header["blocks"], header["spans"], file)
        for index in header.get("absent", ()):
            shards[index] = shards[index]._replace(file="")
        return cls(header, shards, file, seal)

    @cached_property
    def by_place(self) -> dict[Place, StoredShard]:
        return {shard.place: shard for shard in self.shards}

    @cached_property
    def replicas(self) -> dict[Place, list[int]]:
        """For shards that other nodes store too, the ranks that had the same content."""
        groups = [(unpack_ranks(packed), indices) for packed, indices in self.header.get("equal_on", ())]
        return {self.shards[index].place: ranks for ranks, indices in groups for index in indices}


def _stored_shards(described: Sequence[Sequence[Any]], spans: Sequence[Sequence[Any]], file: str) -> list[StoredShard]:
    return [
        StoredShard(name, dtype, shape, offsets, local, copies, file=file, start=start, end=end, digest=digest)
        for (name, dtype, shape, offsets, local, copies), (start, end, digest) in zip(described, spans, strict=True)
    ]
