"""Several nodes with snapshot servers and mirrors."""

import json
import shutil
from pathlib import Path

import pytest
import torch
from tests.state.threads import Wires

from zrun.core.ipc.snapshots import pack_trailer, read_sealed, snapshot_file_name
from zrun.state.components.progress import Progress
from zrun.state.components.replicas import Replicas
from zrun.state.components.verified_state import CapturedState
from zrun.state.snapshot import merge
from zrun.state.snapshot.contents import SnapshotKey
from zrun.state.snapshot.gather import gather_snapshot
from zrun.state.snapshot.index import build_index
from zrun.state.snapshot.reader import SnapshotReader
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
        *(Shard.from_whole_tensor(f"replicated-{number}", ROWS + number) for number in range(3)),
        Shard.from_whole_tensor("parity", torch.tensor([rank % 2 + 7.0])),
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
        slots = [self.folder / str(node) / snapshot_file_name(rank, kind) for kind in ("slot-a", "slot-b")]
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
            found = gather_snapshot(consensus, KEY, merge.merge_nodes(KEY, nodes, node, memories[node]))
            if isinstance(found, str):
                return found
            own = shards(rank, world)
            with SnapshotReader(found, rank, world) as source:
                for shard in own:
                    shard.local.fill_(-1)
                    source.read_into_shard(shard)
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
