"""A snapshot is assembled from several nodes, for the same or another number of ranks. Ranks are threads."""

import json
import shutil
from pathlib import Path

import pytest
import torch
from tests.state.threads import Wires

from zrun.core.ipc.snapshots import label, pack_trailer, read_sealed
from zrun.state.components.progress import Progress
from zrun.state.components.replicas import Replicas
from zrun.state.components.verified_state import CapturedState
from zrun.state.snapshot import merge
from zrun.state.snapshot.index import SnapshotKey, build_index
from zrun.state.snapshot.save import Snapshots
from zrun.state.snapshot.slot import CopyOrigin
from zrun.watch.objects.shards import Replication, Shard

ROWS = torch.arange(24.0).view(12, 2)
KEY = SnapshotKey(1, 5)


def shards(rank, world):
    """A sharded tensor, three replicated ones, and one in which the odd ranks differ from the even ones."""
    rows = 12 // world
    return [
        Shard("sharded", (12, 2), (rank * rows, 0), ROWS[rank * rows :][:rows].clone(), Replication.EQUAL),
        *(Shard.whole(f"replicated-{number}", ROWS + number) for number in range(3)),
        Shard.whole("parity", torch.tensor([rank % 2 + 7.0])),
    ]


class Cluster:
    """Three nodes of two ranks. Node 1 is lost; node 2 has mirrored it without what other nodes store too."""

    def __init__(self, folder, monkeypatch):
        self.folder, self.opened = folder, set()
        self.ranks = {0: [0, 1], 1: [], 2: [4, 5, 2, 3]}
        Wires().run(6, self.take)
        for rank in (2, 3):
            self.mirror(Path(self.paths(1, rank)[0]), Path(self.paths(2, rank)[0]))
        shutil.rmtree(folder / "1")
        monkeypatch.setattr(merge.SnapshotFiles, "_peer", lambda _, node: Agent(folder / str(node), self.opened))

    def paths(self, node, rank):
        (self.folder / str(node)).mkdir(exist_ok=True)
        slots = [self.folder / str(node) / label(rank, kind) for kind in ("slot-a", "slot-b")]
        for slot in slots:
            slot.touch()
        return tuple(map(str, slots))

    def take(self, consensus):
        rank, own = consensus.rank, shards(consensus.rank, 6)
        slots = {one: self.paths(rank // 2, one) for one in (rank, rank ^ 1)}
        state = CapturedState(
            own, {"rank": rank}, Progress(5), Replicas(consensus, print).compare(own, ()), frozenset()
        )
        Snapshots(slots, CopyOrigin("j", 1, rank, 6, {}), 1, 0).take(state)

    def mirror(self, source, target):
        header, data = read_sealed(str(source)).header, bytearray(source.read_bytes()[:4096])
        for start, end, _ in map(header["spans"].__getitem__, header["elsewhere"]):
            data[start:end] = bytes(end - start)
        assert [header["blocks"][at][0] for at in range(len(header["blocks"])) if at not in header["elsewhere"]] == [
            "sharded"
        ]
        target.write_bytes(data + pack_trailer(header | {"absent": header["elsewhere"]}, len(data)))

    def restore(self, world, before_reading=lambda: None):
        memories = {n: build_index({r: self.paths(n, r) for r in held}, "j") for n, held in self.ranks.items()}
        nodes = json.loads(json.dumps([merge.describe_node(memory, KEY, node) for node, memory in memories.items()]))
        before_reading()

        def act(consensus):
            rank = consensus.rank
            node = rank * 3 // world
            found = merge.gather_snapshot(consensus, KEY, merge.merge_nodes(KEY, nodes, node, memories[node]))
            if isinstance(found, str):
                return found
            own = shards(rank, world)
            with merge.SnapshotReader(found, rank, world) as source:
                for shard in own:
                    shard.local.fill_(-1)
                    source.fill(shard)
            return [shard.local.tolist() for shard in own], source.values["rank"]

        return Wires().run(world, act)


class Agent:
    def __init__(self, folder, opened):
        self.folder, self.opened = folder, opened

    def size(self, name):
        self.opened.add(name)
        return (self.folder / name).stat().st_size

    def read_into(self, name, view, at):
        with (self.folder / name).open("rb") as file:
            file.seek(at)
            return file.readinto(view)


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    return Cluster(tmp_path, monkeypatch)


def test_each_rank_gets_its_own_state_and_only_the_lost_nodes_ranks_read_from_others(cluster):
    assert cluster.restore(6) == [([shard.local.tolist() for shard in shards(rank, 6)], rank) for rank in range(6)]
    assert cluster.opened == {label(rank, "slot-a") for rank in (2, 3, 4, 5)}


@pytest.mark.parametrize("world", [1, 4, 12])
def test_another_world_gets_its_shards_and_the_first_ranks_own_state(cluster, world):
    expected = [([*(shard.local.tolist() for shard in shards(rank, world)[:-1]), [7.0]], 0) for rank in range(world)]
    assert cluster.restore(world) == expected


def test_a_missing_rank_is_reported_on_all(cluster):
    cluster.ranks[2] = [4, 5]
    assert cluster.restore(6) == ["rank 2 has no sealed snapshot of that step"] * 6


def test_a_hole_in_a_mirror_is_never_read(cluster):
    cluster.ranks = {0: [], 1: [], 2: [2, 3]}
    memory = build_index({rank: cluster.paths(2, rank) for rank in (2, 3)}, "j")
    assert "which no replica still holds" in memory.assemble(KEY, [2, 3])


def test_a_header_that_changed_after_its_node_listed_it_is_refused(cluster):
    path = cluster.folder / "2" / "rank-2.slot-a"
    found = cluster.restore(6, lambda: path.write_bytes(path.read_bytes().replace(b'"rank":2}', b'"rank":9}')))
    assert found == ["rank-2.slot-a@2 has changed since its node listed it"] * 6
