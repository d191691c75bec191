"""A finished draft of each format is committed and read. Run this module to record a new format's files."""

import shutil
import tempfile
from pathlib import Path

import torch
from tests.state.threads import Wires

from zrun.formats.checkpoint import drafts
from zrun.formats.checkpoint.directory import scan
from zrun.formats.checkpoint.verify import verify
from zrun.state.components.progress import Progress
from zrun.state.components.replicas import Replicas
from zrun.state.components.verified_state import CapturedState
from zrun.state.snapshot.contents import SnapshotKey
from zrun.state.snapshot.gather import gather_snapshot
from zrun.state.snapshot.index import build_index
from zrun.state.snapshot.rank_files import RankFiles
from zrun.state.snapshot.save import Snapshots
from zrun.state.snapshot.slot import CopyOrigin
from zrun.state.tensors.reader import CheckpointReader
from zrun.watch.objects.shards import Replication, Shard
from zrun.watch.rank.consensus import Consensus

HERE = Path(__file__).parent
GRID = torch.arange(8.0).view(2, 4)


def test_format_1_becomes_a_checkpoint(tmp_path):
    directory = shutil.copytree(HERE / "draft-1", tmp_path / "checkpoints")
    assert scan(directory) == []
    drafts.commit_finished(directory, "golden")

    (checkpoint,) = scan(directory)
    assert (checkpoint.path.name, checkpoint.state, verify(checkpoint.path).problems) == ("step-000007", "complete", [])
    with CheckpointReader(checkpoint.path, checkpoint.manifest, 0, 1) as source:
        assert source.read_whole_tensor("model/grid").equal(GRID)
        assert source.values == {"lr": 0.1}


def record(directory, memory):
    slots = {rank: (f"{memory}/{rank}-a", f"{memory}/{rank}-b") for rank in range(2)}
    for path in (*slots[0], *slots[1]):
        Path(path).touch()

    def take(consensus):
        rank = consensus.rank
        shards = [Shard("model/grid", (2, 4), (rank, 0), GRID[rank : rank + 1].clone(), Replication.EQUAL)]
        replicas = Replicas(consensus, print).compare(shards, ())
        state = CapturedState(shards, {"lr": 0.1}, Progress(7), replicas, frozenset())
        Snapshots(slots, CopyOrigin("golden", 1, rank, 2, {}), 1, 0).take(state)

    Wires().run(2, take)
    snapshot = gather_snapshot(Consensus(0, 1), SnapshotKey(1, 7), build_index(slots, "golden"))
    files = RankFiles(snapshot, directory, "golden")
    draft = drafts.Draft.of_snapshot(directory, 1, 7, by_manifest=False)
    draft.begin(files.layout)
    for rank in slots:
        draft.add(files.write(rank, draft.path_for(rank, f"{rank:08x}")))


if __name__ == "__main__" and not (target := HERE / f"draft-{drafts.FORMAT}").exists():
    with tempfile.TemporaryDirectory() as folder:
        record(target, folder)
