"""Decides which steps can be restored from what the ranks left in memory, and describes each as a manifest.

A snapshot needs every rank's slot. A copy at a fault may lack the slot of a rank if that rank's page proves that it
finished the step, and a verified replica copied the large tensors.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, NamedTuple

from zrun.core.checkpoint.manifest import Chunk, Manifest, TensorEntry
from zrun.core.ipc.snapshots import FAULT_SLOT, PAGE, SLOTS, SlotHeader, label
from zrun.state.disk.save import merge
from zrun.state.snapshot import page as snapshot_page
from zrun.state.snapshot import slot as snapshot_slot
from zrun.state.snapshot.files import SnapshotPaths
from zrun.state.snapshot.page import Page
from zrun.state.snapshot.step_state import values_of
from zrun.state.tensors.planner import ShardMetadata, assign


@dataclass(frozen=True, slots=True)
class SnapshotKey:
    """Identifies a snapshot."""

    attempt: int
    step: int
    at_fault: bool = False

    @property
    def age(self) -> tuple[int, int, bool]:
        """Sorts the newest step first, and a snapshot before a copy at a fault."""
        return -self.step, -self.attempt, self.at_fault


Place = tuple[str | int, ...]
"""A shard's name, offsets and local shape."""


class StoredShard(NamedTuple):
    """A shard's metadata and the location of its bytes."""

    name: str
    dtype: str
    shape: list[int]
    offsets: list[int]
    local: list[int]
    copies: str
    file: str = ""
    start: int = 0
    end: int = 0
    digest: str = ""

    @property
    def place(self) -> Place:
        return self.name, *self.offsets, *self.local

    @property
    def metadata(self) -> ShardMetadata:
        whole, place = f"{self.dtype}{self.shape}", f"{self.offsets}:{self.local}"
        return ShardMetadata(self.name, whole, place, self.end - self.start, self.copies, self.digest)


ShardsByRank = Mapping[int, Mapping[Place, StoredShard]]
"""The shards in each rank's slot, by place."""


@dataclass(frozen=True, slots=True)
class RankSnapshot:
    """One rank's contribution to a snapshot."""

    header: SlotHeader
    shards: list[StoredShard]


@dataclass(frozen=True)
class AssembledSnapshot:
    """A restorable snapshot: the part of each rank, and the path of each file in it."""

    key: SnapshotKey
    by_rank: Mapping[int, RankSnapshot]
    world_size: int
    files: dict[str, str]

    @cached_property
    def manifest(self) -> Manifest:
        """Built on demand, because a restore finds several snapshots and usually reads only one."""
        return _manifest(self.key, self.by_rank, self.world_size)


@dataclass(slots=True)
class SnapshotIndex:
    """An index of one job's snapshots in memory."""

    by_rank: dict[SnapshotKey, dict[int, RankSnapshot]] = field(default_factory=dict)
    pages: dict[int, Page] = field(default_factory=dict)
    files: dict[str, str] = field(default_factory=dict)
    """file name in a manifest -> path"""

    def newest_keys(self) -> list[SnapshotKey]:
        """Return the snapshot keys, newest first."""
        return sorted(self.by_rank, key=lambda key: key.age)

    def world(self, key: SnapshotKey) -> int:
        """How many ranks the attempt had."""
        return int(next(iter(self.by_rank[key].values())).header["world_size"])

    def assemble(self, key: SnapshotKey, ranks: Iterable[int]) -> AssembledSnapshot | str:
        """Return the snapshot `key` for these ranks, or the reason why it is incomplete."""
        by_rank = self.by_rank[key]
        stored = {rank: {shard.place: shard for shard in own.shards} for rank, own in by_rank.items()}
        given: dict[int, RankSnapshot] = {}
        for rank in ranks:
            own = _with_shared(by_rank[rank], stored) if rank in by_rank else self._rebuilt(key, rank, stored)
            if isinstance(own, str):
                return f"rank {rank} {own}"
            given[rank] = own
        return AssembledSnapshot(key, given, self.world(key), self.files)

    def _rebuilt(self, key: SnapshotKey, rank: int, stored: ShardsByRank) -> RankSnapshot | str:
        """The state of a rank that left no slot: its own values and small tensors, and a replica's large tensors."""
        if not key.at_fault:
            return "has no sealed snapshot of that step"
        page = self.pages.get(rank)
        if page is None or page.about["attempt"] != key.attempt or key.step not in page.records:
            return "is not known to have finished that step"
        record = page.records[key.step]
        large = [StoredShard(*fields).place for fields in page.about["large"]]
        for other, own in self.by_rank[key].items():
            same = rank in own.header["replicas"] and own.header["sample"] == record.value["sample"]
            if same and stored[other].keys() >= {*large}:
                small = _located(page.about["small"], record.spans, page.file)
                header: SlotHeader = {**own.header, "values": values_of(page.about["values"], record.value)}
                return RankSnapshot(header, [*small, *(stored[other][place] for place in large)])
        return "had no time to copy its state, which no other rank holds"


def build_index(places: Mapping[int, SnapshotPaths], job: str) -> SnapshotIndex:
    """Index the snapshots of `job` on this node."""
    memory = SnapshotIndex()
    for rank, place in places.items():
        for kind, slot in zip(SLOTS, (*place.snapshots, place.fault), strict=True):
            header = snapshot_slot.read(slot)
            if header is None or header["job"] != job or header["rank"] != rank:
                continue
            file = label(rank, kind)
            memory.files[file] = slot
            shards = _located(header["blocks"], header["spans"], file)
            key = SnapshotKey(int(header["attempt"]), int(header["step"]), at_fault=kind == FAULT_SLOT)
            memory.by_rank.setdefault(key, {})[rank] = RankSnapshot(header, shards)
        page = snapshot_page.read(place.page)
        if page is not None and page.about["job"] == job:
            page.file = label(rank, PAGE)
            memory.pages[rank], memory.files[page.file] = page, place.page
    return memory


def _with_shared(own: RankSnapshot, stored: ShardsByRank) -> RankSnapshot | str:
    """Add the shards that replicas stored on this rank's behalf."""
    shards = list(own.shards)
    for holder, fields in own.header.get("shared", ()):
        shard = stored.get(holder, {}).get(StoredShard(*fields).place)
        if shard is None:
            return f"shares its snapshot with rank {holder}, which has not sealed it"
        shards.append(shard)
    return RankSnapshot(own.header, shards)


def _located(described: Sequence[Sequence[Any]], spans: Sequence[Sequence[Any]], file: str) -> list[StoredShard]:
    return [
        StoredShard(name, dtype, shape, offsets, local, copies, file, *span)
        for (name, dtype, shape, offsets, local, copies), span in zip(described, spans, strict=True)
    ]


def _manifest(key: SnapshotKey, given: Mapping[int, RankSnapshot], world_size: int) -> Manifest:
    first = given[min(given)].header
    ranks = range(world_size)
    lists = [given[rank].shards if rank in given else [] for rank in ranks]
    plan = assign([[shard.metadata for shard in shards] for shards in lists])
    tensors: dict[str, TensorEntry] = {}
    for shards, mine in zip(lists, plan, strict=True):
        for index, name in mine.items():
            shard = shards[index]
            chunk = Chunk(shard.file, shard.start, shard.end, shard.offsets, shard.local, shard.digest)
            tensors.setdefault(name, TensorEntry(shard.dtype, shard.shape, [])).chunks.append(chunk)
    values = merge(
        [given[rank].header["values"] if rank in given else first["values"] for rank in ranks], first["strategy"]
    )
    return Manifest(
        job=first["job"],
        name="",
        attempt=key.attempt,
        step=key.step,
        batch=first["batch"],
        world_size=world_size,
        strategy=first["strategy"],
        saved_at="",
        files=[],
        tensors=tensors,
        values=values,
        cursor=first["cursor"],
        fingerprint=first["fingerprint"],
    )
