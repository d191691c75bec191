"""A writer that is alone turns the slots of all nodes into an ordinary checkpoint. Of three nodes, the middle one is lost."""

import errno
import shutil
from dataclasses import replace
from types import SimpleNamespace

import pytest
from safetensors.torch import load_file
from tests.support import buckets
from tests.support.restart.kept_copies import keep_copy
from tests.support.state.checkpointer import Folder, Job, save
from tests.support.state.snapshot_cluster import ROWS, cluster, shards

from zrun.core import env
from zrun.core.errors import CheckpointError
from zrun.core.ipc.peer_snapshots import PeerListing, Peers, PeerSnapshot
from zrun.core.ipc.snapshots import parse_label, read_sealed
from zrun.core.storage.factory import get_storage
from zrun.core.storage.local import NewLocalFile
from zrun.core.storage.path import parse_location
from zrun.formats.checkpoint import manifest
from zrun.formats.checkpoint.directory import scan
from zrun.formats.checkpoint.verify import verify
from zrun.state.disk import fencing
from zrun.state.disk.milestones import MARK
from zrun.state.snapshot import rank_files, survey
from zrun.state.snapshot.persist import persist_newest
from zrun.state.tensors.reader import CheckpointReader

__all__ = ["cluster"]


@pytest.fixture
def persist(cluster, tmp_path, monkeypatch):
    """Runs the writer on node 0."""

    class Peer:
        def __init__(self, node, *_):
            self.files = list((tmp_path / node).iterdir())  # fails for a lost node

        def copies(self):
            sealed = {file.name: one for file in self.files if (one := read_sealed(str(file)))}
            return [
                PeerSnapshot(name, parse_label(name)[0], one.header["attempt"], one.header["step"], one.bytes, one.seal)
                for name, one in sealed.items()
            ]

        def listing(self):
            return PeerListing(self.copies())

        def close(self):
            pass

    monkeypatch.setenv(env.PEERS, Peers("key", [(str(node), 1) for node in range(3)]).to_json())
    monkeypatch.setattr(survey, "PeerMemory", Peer)
    monkeypatch.setattr(survey, "find_local_files", lambda: {rank: cluster.paths(0, rank) for rank in (0, 1)})
    fencing.claim(tmp_path / "checkpoints", "j", 1, 0)
    return lambda: persist_newest(tmp_path / "checkpoints", "j", "toy", 0)


def left(tmp_path):
    return sorted(path.name for path in (tmp_path / "checkpoints").glob("step-*"))


def test_the_checkpoint_verifies_and_gives_each_rank_its_own_state(persist, tmp_path):
    folder = tmp_path / "checkpoints" / "step-000005"
    assert persist() == {
        "attempt": 1,
        "step": 5,
        "batch": "",
        "path": str(folder),
        "bytes": manifest.read(folder).bytes,
    }
    assert verify(folder).problems == []
    for rank in range(6):
        own = shards(rank, 6)
        with CheckpointReader(folder, manifest.read_outline(folder, rank=rank), rank, 6) as source:
            for shard in own:
                shard.local.fill_(-1)
                source.read_into_shard(shard)
            assert source.values["rank"] == rank
        assert [shard.local.tolist() for shard in own] == [shard.local.tolist() for shard in shards(rank, 6)]


def test_the_safetensors_library_reads_it_and_replicas_are_stored_once(persist, tmp_path):
    persist()
    files = [load_file(file) for file in sorted(tmp_path.glob("checkpoints/step-000005/*.safetensors"))]
    assert [row for file in files for row in file["sharded"].tolist()] == ROWS.tolist()
    assert [file["replicated-1"].tolist() for file in files if "replicated-1" in file] == [(ROWS + 1).tolist()]


@pytest.mark.parametrize("kind", buckets.KINDS)
def test_a_mounted_bucket_gets_the_checkpoint_too(persist, tmp_path, monkeypatch, kind):
    buckets.mount(monkeypatch, tmp_path / "checkpoints", kind)
    assert persist()["step"] == 5
    (checkpoint,) = scan(tmp_path / "checkpoints")
    assert (left(tmp_path), verify(checkpoint.path).problems) == (["step-000005.attempt-1.0"], [])


@pytest.mark.usefixtures("persist", "s3")
def test_an_object_store_gets_the_checkpoint_too():
    directory = parse_location("s3://runs/written")
    fencing.claim(directory, "j", 1, 0)
    assert persist_newest(directory, "j", "toy", 0)["step"] == 5
    (checkpoint,) = scan(directory)
    assert (checkpoint.state, verify(checkpoint.path).problems) == ("complete", [])


@pytest.mark.usefixtures("persist")
def test_a_default_milestone_makes_room_under_a_quota(tmp_path, monkeypatch):
    directory = tmp_path / "checkpoints"
    earlier = Folder(tmp_path / "earlier").open(owner="j", keep_last=1, keep_every_steps=1)
    earlier.release_milestones(print)
    for step in (1, 2, 3):
        path = save(earlier, Job(width=50), step).path
        shutil.copytree(path, directory / path.name)
    mark = {MARK: manifest.read(path).values[MARK]}
    describe = rank_files._manifest
    write = NewLocalFile.write

    def with_mark(*arguments):
        described = describe(*arguments)
        return replace(described, values=described.values | mark)

    def write_within_quota(file, view):
        if (directory / "step-000001").exists():
            raise OSError(errno.EDQUOT, "Disk quota exceeded")
        write(file, view)

    monkeypatch.setattr(rank_files, "_manifest", with_mark)
    monkeypatch.setattr(NewLocalFile, "write", write_within_quota)
    deleted = []
    assert persist_newest(directory, "j", "toy", 0, on_deleted=deleted.extend)["step"] == 5
    assert (deleted, left(tmp_path)) == ([1], ["step-000002", "step-000003", "step-000005"])
    assert verify(directory / "step-000005").problems == []


def test_nothing_is_written_if_a_checkpoint_is_as_new(persist):
    assert persist()["step"] == 5
    assert persist() == {}


def test_a_snapshot_that_a_later_attempt_has_overtaken_is_not_written(persist, tmp_path):
    fencing.claim(tmp_path / "checkpoints", "j", 2, 3)
    assert (persist(), left(tmp_path)) == ({}, [])


def test_a_directory_that_another_run_has_taken_is_left_alone(persist, tmp_path):
    shutil.rmtree(tmp_path / "checkpoints")
    fencing.claim(tmp_path / "checkpoints", "other", 1, 0)
    with pytest.raises(CheckpointError, match="another run, other,"):
        persist()


def test_an_incomplete_snapshot_is_reported_with_the_missing_node(persist, tmp_path):
    shutil.rmtree(tmp_path / "2")
    with pytest.raises(CheckpointError, match=r"step 5: rank 2 has no sealed snapshot.*node at 1 did not answer"):
        persist()


def test_corrupt_memory_is_not_committed(persist, tmp_path):
    slot = tmp_path / "2" / "rank-4.slot-a"
    header, data = read_sealed(str(slot)).header, bytearray(slot.read_bytes())
    data[header["spans"][[block[0] for block in header["blocks"]].index("sharded")][0]] ^= 1
    slot.write_bytes(data)
    with pytest.raises(CheckpointError, match="sharded is corrupt in memory"):
        persist()
    assert left(tmp_path) == []


@pytest.mark.usefixtures("persist")
@pytest.mark.parametrize("beside_ranks", [False, True])
@pytest.mark.parametrize("is_quota", [False, True])
def test_a_copy_of_the_scripts_save_makes_room(tmp_path, monkeypatch, is_quota, beside_ranks):
    place = keep_copy(tmp_path, monkeypatch, 1 << 20)
    write = NewLocalFile.write

    def write_if_room(file, view):
        if place.exists():
            raise OSError(errno.EDQUOT, "Disk quota exceeded")
        write(file, view)

    monkeypatch.setattr(NewLocalFile, "write", write_if_room)
    monkeypatch.setattr(
        shutil, "disk_usage", lambda _: SimpleNamespace(total=1 << 40, free=(is_quota or not place.exists()) << 20)
    )
    deleted = []
    options = {"beside_ranks": beside_ranks, "on_copies_deleted": lambda _, gone: deleted.append(gone)}
    assert persist_newest(tmp_path / "checkpoints", "j", "toy", 0, **options)["step"] == 5
    assert deleted == [place.parent]


def test_a_full_disk_is_left_as_it_was(persist, tmp_path, monkeypatch):
    def over_quota(*_, **__):
        raise OSError(errno.EDQUOT, "Disk quota exceeded")

    monkeypatch.setattr(NewLocalFile, "finish", over_quota)
    with pytest.raises(OSError, match="quota"):
        persist()
    assert left(tmp_path) == []


def test_a_node_without_the_directory_leaves_the_write_to_the_first(persist, tmp_path, monkeypatch):
    monkeypatch.setenv(env.UNSHARED_RUN_DIR, str(tmp_path))
    with pytest.raises(CheckpointError, match="only the first node"):
        persist()
    assert left(tmp_path) == []


@pytest.mark.usefixtures("persist")
@pytest.mark.parametrize(("obstacle", "step"), [("none", 5), ("save", None), ("space", None)])
def test_a_writer_beside_the_ranks_gives_way_to_their_save(tmp_path, monkeypatch, obstacle, step):
    directory = tmp_path / "checkpoints"
    if obstacle == "save":
        (directory / "step-000005.attempt-1.tmp").mkdir()
    if obstacle == "space":
        monkeypatch.setattr(type(get_storage(directory)), "free_bytes", lambda *_: ROWS.nbytes)
    assert persist_newest(directory, "j", "toy", 0, beside_ranks=True).get("step") == step
