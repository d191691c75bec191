"""A prefetched restore only copies, and gives the saved bytes or an error whatever happens to the slots."""

import os
import subprocess
import sys
import threading
from collections import Counter
from pathlib import Path

import pytest
import torch
from tests.state.snapshot import test_across_nodes as across
from tests.state.snapshot.test_save import Node as Job
from tests.state.threads import Wires

from zrun.core.checkpoint import digest
from zrun.core.errors import CheckpointError, DamagedError
from zrun.core.ipc.peer_snapshots import PeerSnapshot
from zrun.core.ipc.snapshots import free_unless_mapped, label, parse_label, read_checksum, read_sealed
from zrun.state.snapshot import index, merge, prefetch
from zrun.state.snapshot.files import Node
from zrun.state.snapshot.prefetch import Prefetch, VerifiedShard
from zrun.state.tensors import allowance, read_queue
from zrun.state.tensors.shards import Shard

SIZE = 5_000_000
"""Elements of a weight, which is then read in two pieces."""
strided = pytest.mark.parametrize("stride", [1, 2], ids=["plain", "like-a-device"])


def prepare(ahead, places):
    paths = {
        label(rank, kind): path
        for rank, own in places.items()
        for kind, path in zip(("slot-a", "slot-b", "slot-c"), (*own.snapshots, own.fault), strict=True)
    }
    ahead.prepare(paths, {file: seal for file, path in paths.items() if (seal := read_checksum(path))}, ask_peers=True)
    return ahead


@pytest.fixture
def hashed(monkeypatch):
    """The sizes of the large pieces that have been hashed."""
    sizes, real = [], digest._CrcHasher.crc32
    monkeypatch.setattr(digest._CrcHasher, "crc32", lambda data, value: sizes.append(len(data)) or real(data, value))
    return sizes


class OneNode:
    """Two replicas have split a snapshot of two weights. Rank 0 restores it."""

    def __init__(self, folder, monkeypatch, size=SIZE):
        self.job = Job(folder, size)
        self.job.step(1)
        self.saved = [torch.arange(float(size)), -torch.arange(float(size))]
        for model in self.job.models:
            for weight, values in zip(model, self.saved, strict=True):
                weight.data.copy_(values)
        self.job.snapshot()
        self.slot = self.job.places[1].snapshots[0]
        os.utime(self.slot, (0, 0))  # so that a write shows with a coarse clock too
        memory = index.build_index(self.job.places, "toy")
        self.snapshot = memory.assemble(memory.newest_keys()[0], (0, 1))
        for snapshots in self.job.snapshots:
            snapshots.release()
        self.ahead = Prefetch("toy", 0, Node(0, 1, range(2)), "")
        monkeypatch.setattr(prefetch, "_running", {os.getpid(): self.ahead})

    def prepare(self):
        return prepare(self.ahead, self.job.places)

    def restores_saved_values(self, stride=1):
        targets = [torch.zeros(len(values) * stride)[::stride] for values in self.saved]
        with merge.SnapshotReader(self.snapshot, 0, 2) as source:
            for number, target in enumerate(targets):
                source.start_fill(Shard.whole(f"model/{number}", target))
            source.finish()
        return all(map(torch.equal, targets, self.saved))

    def flip_a_bit(self):
        with Path(self.slot).open("r+b") as file:
            file.seek(1001)
            file.write(bytes([os.pread(file.fileno(), 1, 1001)[0] ^ 1]))

    def truncate(self):
        os.truncate(self.slot, 0)

    def rewrite(self):
        """As a rank does through its mapping, which leaves the modification time alone."""
        data = bytearray(Path(self.slot).read_bytes())
        data[1001] ^= 1
        data[-1] ^= 1
        Path(self.slot).write_bytes(data)
        os.utime(self.slot, (0, 0))


@pytest.fixture
def node(tmp_path, monkeypatch):
    return OneNode(tmp_path, monkeypatch, 300_000)


@strided
@pytest.mark.parametrize("threads", [1, 4])
def test_the_prefetch_hashes_every_byte_and_the_restore_none(tmp_path, monkeypatch, hashed, stride, threads):
    node = OneNode(tmp_path, monkeypatch)
    monkeypatch.setattr("zrun.state.tensors.reader.cores_per_rank", lambda _: threads)
    monkeypatch.setattr(read_queue, "_STAGING_BYTES", None)  # a staging buffer could not be allocated
    monkeypatch.setattr(prefetch, "_MAX_YIELD_S", 0)
    hashed.clear()
    assert node.prepare().step == 1
    assert sum(hashed) == 2 * 4 * SIZE
    hashed.clear()
    assert node.restores_saved_values(stride)
    assert not hashed


def test_what_was_not_prefetched_is_verified_by_the_restore(node, hashed):
    node.ahead.stop()
    assert node.prepare().step is None
    hashed.clear()
    assert node.restores_saved_values()
    assert sum(hashed) == 2 * 4 * 300_000


@strided
def test_corruption_before_the_verification_is_caught(node, stride):
    node.flip_a_bit()
    node.prepare()
    with pytest.raises(DamagedError, match="digest mismatch"):
        node.restores_saved_values(stride)


@strided
@pytest.mark.parametrize(
    ("change", "error"), [("flip_a_bit", "digest mismatch"), ("rewrite", "digest mismatch"), ("truncate", "file ends")]
)
def test_a_change_after_the_verification_is_caught(node, stride, change, error):
    node.prepare()
    getattr(node, change)()
    with pytest.raises(CheckpointError, match=error):
        node.restores_saved_values(stride)


@pytest.mark.parametrize(("change", "stride"), [("flip_a_bit", 1), ("flip_a_bit", 2), ("rewrite", 2), ("truncate", 1)])
def test_a_change_during_the_copy_is_caught(node, monkeypatch, change, stride):
    take = node.prepare().take

    def take_and_change(content):
        shard = take(content)
        if shard.source.file.startswith("rank-1"):
            getattr(node, change)()
        return shard

    monkeypatch.setattr(node.ahead, "take", take_and_change)
    with pytest.raises(CheckpointError, match=r"changed since it was verified|file ends"):
        node.restores_saved_values(stride)


def test_the_agent_can_free_a_slot_until_its_first_copy_and_after_the_release_despite_a_fork(node):
    node.prepare()
    assert free_unless_mapped(node.job.places[0].snapshots[0])
    shard = next(filter(None, map(node.ahead.take, [*node.ahead._shards])))
    reading, writing = os.pipe()
    if not (child := os.fork()):
        os.close(writing)
        unseen = prefetch.current() is None
        os.read(reading, 1)
        os._exit(int(not unseen))
    try:
        node.ahead.release().join()
        assert prefetch.current() is None
        assert not free_unless_mapped(node.slot)  # the copy is still under way
        del shard
        assert free_unless_mapped(node.slot)
        assert node.slot not in Path("/proc/self/maps").read_text()
    finally:
        os.close(writing)
        os.close(reading)
        assert os.waitpid(child, 0)[1] == 0


@pytest.mark.parametrize("replicas", [True, False])
def test_a_copy_at_a_fault_replaces_the_snapshot_once_it_is_sealed_and_complete(tmp_path, hashed, replicas):
    job = Job(tmp_path, 300_000)
    job.step(1, drift=0 if replicas else 1)
    job.snapshot()
    job.step(2)
    ranks = [prepare(Prefetch("toy", rank, Node(0, 1, range(2)), ""), job.places) for rank in (0, 1)]
    assert [ahead.step for ahead in ranks] == [1, 1]
    job.copies[0]._patches, job.copies[0]._updating = object(), False
    assert job.copies[0].take()[0] == 2
    for rank, ahead in enumerate(ranks):
        assert prepare(ahead, job.places).step == (2 if replicas else 1)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(prefetch, "_running", {os.getpid(): ahead})
            hashed.clear()
            assert job.restored(rank)[0] == ahead.step
            assert not hashed


class Agent(across.Agent):
    def copies(self):
        sealed = {path.name: one for path in self.folder.glob("*slot*") if (one := read_sealed(str(path)))}
        return [PeerSnapshot(name, parse_label(name)[0], 1, 5, one.bytes, one.seal) for name, one in sealed.items()]


class Nodes:
    """The cluster in which node 1 was replaced. Each rank's thread has its own prefetch."""

    def __init__(self, folder, monkeypatch):
        self.cluster = cluster = across.Cluster(folder, monkeypatch)
        self.ranks = [Prefetch("j", rank, Node(rank // 2, 3, range(rank & 6, (rank & 6) + 2)), "") for rank in range(6)]
        self.taken, own = Counter(), threading.local()
        run, read = Wires.run, VerifiedShard.read_into

        def as_rank(act):
            return lambda consensus: setattr(own, "rank", consensus.rank) or act(consensus)

        monkeypatch.setattr(merge.SnapshotFiles, "_peer", lambda _, node: Agent(folder / str(node), cluster.opened))
        monkeypatch.setattr(Path, "touch", lambda _: None)  # `cluster.paths` would change the slots
        monkeypatch.setattr(Wires, "run", lambda wires, world, act: run(wires, world, as_rank(act)))
        monkeypatch.setattr(prefetch, "current", lambda: self.ranks[own.rank])
        monkeypatch.setattr(VerifiedShard, "read_into", lambda *given: self.taken.update([own.rank]) or read(*given))
        monkeypatch.setattr(allowance, "_heartbeats", [])
        monkeypatch.setattr(allowance, "_staged", {})

    def prepare(self):
        for rank, ahead in enumerate(self.ranks):
            prepare(ahead, {one: self.cluster.paths(rank // 2, one) for one in self.cluster.ranks[rank // 2]})
        self.cluster.opened.clear()

    def restore(self):
        expected = [([shard.local.tolist() for shard in across.shards(rank, 6)], rank) for rank in range(6)]
        assert self.cluster.restore(6) == expected


@pytest.fixture
def nodes(tmp_path, monkeypatch):
    return Nodes(tmp_path, monkeypatch)


def test_after_a_lost_node_the_restore_reads_nothing_from_other_nodes(nodes):
    nodes.prepare()
    assert allowance._staged["prefetch"] == 0  # rank 5 came last, and has everything on its node
    assert nodes.ranks[2]._report_fetched() == sum(shard.bytes for shard in across.shards(2, 6))
    nodes.restore()
    assert nodes.taken == dict.fromkeys(range(6), 5)
    assert not nodes.cluster.opened
    nodes.ranks[2].release().join()
    assert allowance._staged["prefetch"] == 0


def test_only_what_fits_the_budget_is_fetched(nodes, monkeypatch):
    monkeypatch.setattr(allowance, "allowed_bytes", lambda *_: 4 * 120)  # half of it, for two ranks
    nodes.prepare()
    assert 0 < nodes.ranks[2]._report_fetched() <= 120
    nodes.restore()
    assert 0 < nodes.taken[2] < 5


def test_a_shard_that_arrives_damaged_is_not_used(nodes, monkeypatch):
    def damage(agent, name, view, at):
        count = across.Agent.read_into(agent, name, view, at)
        view[0] ^= at < 4096  # the header follows
        return count

    with monkeypatch.context() as patch:
        patch.setattr(Agent, "read_into", damage)
        nodes.prepare()
    nodes.restore()
    assert nodes.taken == dict.fromkeys((0, 1, 4, 5), 5)


def test_a_peer_that_does_not_answer_yet_is_asked_again(nodes, monkeypatch):
    def refuse(_):
        raise ConnectionRefusedError

    with monkeypatch.context() as patch:
        patch.setattr(Agent, "copies", refuse)
        nodes.prepare()
    assert [ahead.step for ahead in nodes.ranks] == [5, 5, None, None, 5, 5]
    nodes.prepare()
    assert [ahead.step for ahead in nodes.ranks] == [5] * 6


def test_the_prefetch_does_not_import_torch():
    code = "import sys, zrun.state.snapshot.prefetch; sys.exit('torch' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0
