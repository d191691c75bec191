"""A checkpoint in each manifest format loads, verifies and exports. Run this module to record a new format's files."""

import shutil
import tarfile
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from tests.state.threads import Wires
from tests.support.golden.releases import GOLDEN, each_release

from zrun.formats.checkpoint import manifest as manifests
from zrun.formats.checkpoint.directory import scan
from zrun.formats.checkpoint.export import export
from zrun.formats.checkpoint.verify import verify
from zrun.state.checkpointer import Checkpointer
from zrun.state.components.progress import Progress
from zrun.state.components.replicas import Replicas
from zrun.state.components.train_state import TrainState
from zrun.state.components.verified_state import CapturedState
from zrun.state.disk import fencing
from zrun.state.disk.frozen import SavePlan
from zrun.state.disk.save import DiskSaver, JobIdentity
from zrun.state.tensors.reader import CheckpointReader
from zrun.watch.objects.shards import Replication, Shard

RECORDED = GOLDEN / "manifest-3" / "step-000007"
GRID = torch.arange(24.0).view(6, 4)


def state_of(rank):
    """One of four ranks: a 2D sharding, an uneven one with an empty shard, replicas, and what only some ranks have."""
    row, column = 3 * (rank // 2), 2 * (rank % 2)
    shards = [
        Shard("model/grid", (6, 4), (row, column), GRID[row : row + 3, column : column + 2].clone(), Replication.EQUAL),
        Shard("model/rows", (5, 4), (min(5, 2 * rank), 0), GRID[:5][2 * rank :][:2].clone(), Replication.EQUAL),
        Shard.from_whole_tensor("model/bias", GRID[1].to(torch.bfloat16)),
        Shard.from_whole_tensor("extra:own", torch.tensor([rank % 3])),
        Shard.from_whole_tensor("extra:ragged", torch.ones(1 + (rank == 2), dtype=torch.uint8)),
    ]
    return shards, {"lr": 0.1, "best": rank // 2} | ({"odd": True} if rank % 2 else {})


@pytest.mark.parametrize("rank", range(4))
def test_each_rank_reads_its_state_from_format_3(rank):
    (expected, values), (shards, _) = state_of(rank), state_of(rank)
    with CheckpointReader(RECORDED, manifests.read_outline(RECORDED, rank=rank), rank, 4) as source:
        for shard, saved in zip(shards, expected, strict=True):
            shard.local.fill_(99)
            source.read_into_shard(shard)
            assert shard.local.equal(saved.local)
        assert source.values == values


def test_format_3_is_listed_verified_exported_and_resharded(tmp_path):
    (found,) = scan(RECORDED.parent)
    assert (found.state, found.manifest.format, verify(RECORDED).problems) == ("complete", 3, [])
    export(RECORDED, tmp_path / "out", consolidate=True, only_model=False)
    exported = load_file(tmp_path / "out" / "checkpoint.safetensors")
    assert exported["model/grid"].equal(GRID)
    assert exported["model/rows"].equal(GRID[:5])
    assert {name for name in exported if "#" in name} == {"extra:own#rank-1", "extra:own#rank-2", "extra:ragged#rank-2"}
    with CheckpointReader(RECORDED, manifests.read_outline(RECORDED, rank=1), 1, 3) as source:
        source.read_into_shard(shard := Shard("model/grid", (6, 4), (2, 0), torch.empty(2, 4), Replication.EQUAL))
        assert shard.local.equal(GRID[2:4])
        assert source.read_whole_tensor("extra:own").tolist() == [0]


@each_release
def test_the_format_of_each_release_is_verified_and_read_whole(release, tmp_path):
    with tarfile.open(release / "run-fsdp.tar.xz") as archive:
        files = [one for one in archive if one.isfile() and "/step-" in one.name]
        for one in files:
            (path := tmp_path.joinpath(*Path(one.name).parts[-2:])).parent.mkdir(exist_ok=True)
            path.write_bytes(archive.extractfile(one).read())
    folder = scan(tmp_path)[0].path
    manifest = manifests.read(folder)
    written = 2 if release.name in {"0.1.0", "0.2.0"} else 3
    assert (manifest.format, verify(folder).problems) == (written, [])
    export(folder, tmp_path / "out", consolidate=True, only_model=False)
    exported = load_file(tmp_path / "out" / "checkpoint.safetensors")
    with CheckpointReader(folder, manifests.read_outline(folder, rank=0), 0, 1) as source:
        assert exported
        assert all(source.read_whole_tensor(name).equal(tensor) for name, tensor in exported.items())


def partly_frozen(first):
    """A frozen tensor that is large enough for row and column sums, a smaller one, and a trained one."""
    model = torch.nn.Module()
    model.large = torch.nn.Parameter(torch.arange(first, first + 5000.0).view(50, 100), requires_grad=False)
    model.small = torch.nn.Parameter(torch.arange(first, first + 1100.0), requires_grad=False)
    model.trained = torch.nn.Parameter(torch.full((2,), first))
    return model


@pytest.mark.parametrize("source", ["the script", "the store"])
def test_format_4_is_verified_and_gets_its_frozen_tensors(source, tmp_path):
    directory = shutil.copytree(GOLDEN / "manifest-4", tmp_path / "checkpoints")
    (found,) = scan(directory)
    assert (found.state, found.manifest.format, verify(found.path).problems) == ("complete", 4, [])
    assert found.manifest.omitted.bytes == 4 * 6100
    model = partly_frozen(9.0)
    if source == "the script":
        shutil.rmtree(directory / ".zrun" / "frozen")
        model = partly_frozen(1.0)
        model.trained.data.zero_()
    checkpointer(directory, 2).restore(TrainState(model), "auto", {})
    assert all(map(torch.equal, model.parameters(), partly_frozen(1.0).parameters()))


def checkpointer(directory, attempt):
    return Checkpointer(
        directory, job="golden", name="golden", attempt=attempt, rank=0, world_size=1, seed=0, warn=print
    )


def record_format_4(directory):
    saving = checkpointer(directory, 1)
    state = TrainState(partly_frozen(1.0))
    saving.claim(0)
    saving.track_frozen(state, 0, may_store=True)
    saving.frozen_tensors.begin(restored=False, from_scratch=True)
    saving.frozen_tensors.step_done()
    saving.frozen_tensors.wait()
    saving.request(state, Progress(7), {}, plan=SavePlan(omit_frozen=True))
    saving.wait_for_result()


def record_format_3(directory):
    claim = fencing.claim(directory, "golden", 1, 0)

    def save(consensus):
        shards, values = state_of(consensus.rank)
        state = CapturedState(shards, values, Progress(7), Replicas(consensus, print).compare(shards, ()), frozenset())
        saver = DiskSaver(directory, consensus, 1, print)
        saver.commit(saver.stage(state, None, fits=True), JobIdentity("golden", "golden", {}), claim)

    Wires().run(4, save)


if __name__ == "__main__":
    for name, record in (("manifest-3", record_format_3), ("manifest-4", record_format_4)):
        if not (GOLDEN / name).exists():
            record(GOLDEN / name)
