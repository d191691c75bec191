"""An error injected into a hook causes one warning and does not change what the hooked function does."""

import _posixshmem
import os
import sys
import tempfile
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from tests.worker.rank.test_step_count import rank
from torch.utils.data import dataloader

from zrun.core.ipc.heartbeat import Flag
from zrun.integrations.pytorch import eval_mode
from zrun.integrations.pytorch import progress as plain_torch
from zrun.worker import reexec
from zrun.worker.errors import report
from zrun.worker.process import shm_tracking
from zrun.worker.rank.context import RankContext
from zrun.worker.rank.step_count import StepCounter

__all__ = ["rank"]


def fail(*_, **__):
    raise RuntimeError("injected")


def restore_later(monkeypatch, owner, *names):
    for name in names:
        monkeypatch.setattr(owner, name, getattr(owner, name))


@pytest.fixture
def hooked(rank, monkeypatch):
    restore_later(monkeypatch, torch, "save")
    restore_later(monkeypatch, torch.serialization, "save")
    restore_later(monkeypatch, torch.nn.Module, "eval", "train")
    restore_later(monkeypatch, torch.amp.GradScaler, "step")
    restore_later(monkeypatch, dataloader._BaseDataLoaderIter, "__next__")
    for module in (torch.serialization, dataloader, torch.amp.grad_scaler):
        plain_torch.follow(module, rank.rank, rank.count)
    eval_mode.follow(torch.nn.modules.module, rank.rank, rank.count)
    return rank


def train(path):
    model = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    optimizer, scaler = torch.optim.SGD(model.parameters(), lr=1), torch.amp.GradScaler("cpu")
    for batch in dataloader.DataLoader(torch.tensor([[1.0], [torch.inf], [2.0], [4.0]])):
        optimizer.zero_grad()
        scaler.scale(model(batch).sum()).backward()
        scaler.step(optimizer)
        scaler.update()
        assert not model.eval().training
        assert model.train().training
        torch.save(model.state_dict(), path)
    return torch.load(path)["weight"].item()


@pytest.mark.parametrize(
    ("owner", "name"),
    [
        *(
            (StepCounter, name)
            for name in ("in_training_thread", "reads", "after", "_unwind", "end_evaluation", "optimized")
        ),
        *((RankContext, name) for name in ("phase", "enter_phase", "raise_flag", "lower_flag", "progressed")),
        (RankContext, "complete_step"),
    ],
)
def test_torch_hooks(hooked, monkeypatch, capsys, tmp_path, owner, name):
    monkeypatch.setattr(owner, name, fail)
    assert train(tmp_path / "model.pt") == -7
    warnings = capsys.readouterr().err.splitlines()
    assert len(warnings) == len(set(warnings)) > 0
    assert all("was disabled after an error (RuntimeError: injected)" in line for line in warnings)


def test_a_failing_hook_does_not_replace_the_scripts_exception(hooked, monkeypatch, tmp_path):
    monkeypatch.setattr(report, "record_origin", fail)
    with pytest.raises(RuntimeError, match="does not exist"):
        torch.save({}, tmp_path / "missing" / "model.pt")


def test_optimizer_steps_remain_progress_without_the_step_counter(rank, monkeypatch):
    monkeypatch.setattr(StepCounter, "_unwind", fail)
    progress = []
    rank.rank.heartbeat = SimpleNamespace(progressed=lambda: progress.append(1))
    optimizer = torch.optim.SGD(torch.nn.Linear(1, 1).parameters())
    for _ in range(3):
        optimizer.step()
    assert len(progress) == 3


def test_shared_memory_hooks(monkeypatch, capsys, tmp_path):
    restore_later(monkeypatch, tempfile, "mkdtemp")
    restore_later(monkeypatch, _posixshmem, "shm_open")
    monkeypatch.setattr(shm_tracking, "register_segment", fail)
    shm_tracking.track_shared_resources(tmp_path)
    for _ in range(2):
        assert Path(tempfile.mkdtemp(prefix="pymp-", dir=tmp_path)).is_dir()
    assert capsys.readouterr().err.count("injected") == 1
    shm_tracking.track_shared_resources(tmp_path)
    name = f"/hook-test-{os.getpid()}"
    os.close(_posixshmem.shm_open(name, os.O_CREAT | os.O_EXCL | os.O_RDWR))
    _posixshmem.shm_unlink(name)
    assert capsys.readouterr().err.count("injected") == 1


def test_exec_hook(rank, monkeypatch, capsys):
    calls = []
    restore_later(monkeypatch, os, "execv")
    monkeypatch.setattr(os, "execve", lambda *args: calls.append((*args, Flag.REPLACED in rank.read().flags)))
    monkeypatch.setattr(reexec, "wrap_command", fail)
    reexec.watch(rank.rank, sys.executable)
    os.execve(sys.executable, ["python", "train.py"], {})
    assert calls == [(sys.executable, ["python", "train.py"], {}, True)]
    assert capsys.readouterr().err.count("injected") == 1
