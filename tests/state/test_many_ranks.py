"""Several ranks save and restore together. Ranks are threads here; real ones are in test_exact.py."""

import errno
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from tests.core.written import flip
from tests.support.state.threads import Folder, Threads
from torch import nn

from zrun.core.errors import CheckpointError
from zrun.core.storage.local import LocalFolder
from zrun.formats.checkpoint.directory import scan
from zrun.formats.checkpoint.export import export
from zrun.formats.checkpoint.manifest import read
from zrun.formats.checkpoint.verify import verify
from zrun.state.checkpointer import Checkpointer
from zrun.state.components.progress import Progress
from zrun.state.components.train_state import TrainState
from zrun.state.disk.write_errors import DiskFullError
from zrun.state.tensors import safetensors_file


class Job:
    """A tiny model and its optimizer after one step."""

    def __init__(self, seed: int = 0) -> None:
        torch.manual_seed(seed)
        self.model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4))
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=0.1)
        self.model(torch.randn(3, 4)).sum().backward()
        self.optimizer.step()
        self.train_state = TrainState(self.model, self.optimizer)

    def state(self) -> list[Any]:
        moments = [v.tolist() for s in self.optimizer.state.values() for v in s.values()]
        return [[t.tolist() for t in self.model.state_dict().values()], moments, self.optimizer.param_groups[0]["lr"]]


@pytest.fixture
def folder(tmp_path: Path) -> Folder:
    return Folder(tmp_path / "checkpoints")


def claim_and_save(jobs: list[Job], *steps: int, resumed: int = 0) -> Callable[[int, Checkpointer], Any]:
    def act(rank: int, made: Checkpointer) -> Any:
        made.claim(resumed)
        return [made.save(jobs[rank].train_state, Progress(step=step), {}) for step in steps][-1]

    return act


def test_a_write_error_on_one_rank_reaches_all_and_nothing_is_published(
    folder: Folder, monkeypatch: pytest.MonkeyPatch
) -> None:
    Threads(1).run(folder, claim_and_save([Job()], 1))
    real = safetensors_file.write

    def write(path: Path, *rest: Any) -> Any:
        if path.name.startswith("rank-1"):
            raise OSError(errno.ENOSPC, "No space left on device", str(path))
        return real(path, *rest)

    monkeypatch.setattr("zrun.state.disk.save.write", write)
    told = Threads(2).run(folder, claim_and_save([Job(), Job()], 2, resumed=1), attempt=2)
    for error in told:
        assert isinstance(error, DiskFullError)
        assert "rank 1: disk full: No space left on device" in str(error)
    assert [(f.step, f.state) for f in scan(folder.path)] == [(1, "complete")]
    assert not list(folder.path.glob("*.tmp"))


def test_ranks_that_hold_the_same_write_it_once_and_share_the_work(folder: Folder) -> None:
    job = Job()
    done = Threads(2).run(folder, claim_and_save([job, job], 1))
    assert done[0].bytes == done[1].bytes
    manifest = read(done[0].path)
    assert all(len(entry.chunks) == 1 for entry in manifest.tensors.values())
    assert not any("#" in key for key in [*manifest.tensors, *manifest.values])
    assert [f.rank for f in manifest.files] == [0, 1]
    assert verify(done[0].path).problems == []


def test_unsynchronized_state_is_saved_per_rank(folder: Folder) -> None:
    jobs = [Job(seed=rank) for rank in range(3)]
    for rank, job in enumerate(jobs):
        job.optimizer.param_groups[0]["lr"] = 0.1 + rank
    Threads(3).run(folder, claim_and_save(jobs, 2))
    assert verify(folder.path / "step-000002").problems == []
    others = [Job(seed=50 + rank) for rank in range(3)]
    restored = Threads(3).run(folder, lambda rank, made: made.restore(others[rank].train_state, "auto", {}), attempt=2)
    assert [r.progress.step for r in restored] == [2, 2, 2]
    assert [job.state() for job in others] == [job.state() for job in jobs]
    # Another number of ranks gets the first one's, and is told.
    single = Job()
    Threads(1).run(folder, lambda rank, made: made.restore(single.train_state, "auto", {}), attempt=3)
    assert single.state() == jobs[0].state()
    assert any("with different values" in text for text in folder.warned)


def test_a_flaw_that_one_rank_sees_sends_all_to_the_older_one(folder: Folder, monkeypatch: pytest.MonkeyPatch) -> None:
    Threads(1).run(folder, claim_and_save([Job()], 1, 2))
    real = TrainState.load

    def load(self: TrainState, source: Any, skip: Any) -> None:
        if threading.current_thread().name == "second" and source.manifest.step == 2:
            raise CheckpointError("it is dark here")
        real(self, source, skip)

    monkeypatch.setattr(TrainState, "load", load)

    def act(rank: int, made: Checkpointer) -> Any:
        threading.current_thread().name = "second" if rank else "first"
        return made.restore(Job().train_state, "auto", {})

    restored = Threads(2).run(folder, act, attempt=2)
    assert [r.progress.step for r in restored] == [1, 1]
    assert restored[0].skipped[0]["reason"] == "rank 1: it is dark here" == restored[1].skipped[0]["reason"]


def test_a_rank_without_optimizer_state_does_not_inherit_another_ranks(folder):
    jobs, resumed = [Job(), Job()], [Job(5), Job(6)]
    jobs[1].optimizer.state.clear()

    def save(rank, made):
        made.claim(0)
        made.save(jobs[rank].train_state, Progress(step=1, strategy="own"), {})

    Threads(2).run(folder, save)
    Threads(2).run(folder, lambda rank, made: made.restore(resumed[rank].train_state, "auto", {}), attempt=2)
    assert [job.state() for job in resumed] == [job.state() for job in jobs]


def test_a_reader_keeps_few_files_open_and_a_damaged_index_is_found(folder, monkeypatch):
    job, resumed = Job(), Job(5)
    path = Threads(4).run(folder, claim_and_save([job] * 4, 1))[0].path
    for module in ("state.tensors.reader", "formats.checkpoint.verify", "formats.checkpoint.export"):
        monkeypatch.setattr(f"zrun.{module}.MAX_OPEN_FILES", 2)
    real, counts = LocalFolder.open, []

    def counting(self, name):
        file = real(self, name)
        links = [str(link.readlink()) for link in Path("/proc/self/fd").iterdir() if link.exists()]
        counts.append(sum(link.startswith(f"{path}/rank-") for link in links))
        return file

    monkeypatch.setattr(LocalFolder, "open", counting)
    Threads(1).run(folder, lambda rank, made: made.restore(resumed.train_state, "auto", {}), attempt=2)
    assert resumed.state() == job.state()
    assert verify(path).ok
    export(path, folder.path.parent / "out", consolidate=True, only_model=True)
    assert load_file(folder.path.parent / "out/checkpoint.safetensors")["model/0.weight"].equal(job.model[0].weight)
    assert max(counts) == 2
    flip(folder.path, 1, "rank-3.safetensors")
    assert verify(path).problems == ["rank-3.safetensors: #index: digest mismatch, the data is corrupt"]
