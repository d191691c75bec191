"""An error injected into a hook causes one warning and does not change what the hooked function does."""

import _posixshmem
import os
import socket
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from tests.support.watch.steps import rank
from tests.worker.hooked import install
from torch.utils.data import dataloader

from zrun.core import env
from zrun.core.ipc.heartbeat import Flag
from zrun.watch.errors import report
from zrun.watch.process import shm_tracking
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.optimizers import OptimizerSteps
from zrun.watch.steps.training import Training
from zrun.worker import reexec

__all__ = ["install", "rank"]


def fail(*_, **__):
    raise RuntimeError("injected")


@pytest.fixture
def hooked(rank, install):
    install(rank.rank, "torch-files", "torch-save", "data-loader", "grad-scaler", "eval-mode")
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
            (OptimizerSteps, name)
            for name in ("on_batch_read", "after_step", "_unwind", "end_evaluation", "parameters_per_optimizer")
        ),
        *((RankContext, name) for name in ("phase", "enter_phase", "raise_flag", "lower_flag", "report_progress")),
        *((Training, name) for name in ("in_training_thread", "count_step")),
    ],
)
@pytest.mark.disables_hooks
def test_torch_hooks(hooked, monkeypatch, capsys, tmp_path, owner, name):
    monkeypatch.setattr(owner, name, fail)
    assert train(tmp_path / "model.pt") == -7
    warnings = capsys.readouterr().err.splitlines()
    assert len(warnings) == len(set(warnings)) > 0
    assert all("was disabled after an error (RuntimeError: injected)" in line for line in warnings)


@pytest.mark.disables_hooks
def test_a_failing_hook_does_not_replace_the_scripts_exception(hooked, monkeypatch, tmp_path):
    monkeypatch.setattr(report, "record_origin", fail)
    with pytest.raises(RuntimeError, match="does not exist"):
        torch.save({}, tmp_path / "missing" / "model.pt")


@pytest.mark.disables_hooks
def test_optimizer_steps_remain_progress_without_the_step_counter(rank, monkeypatch):
    monkeypatch.setattr(OptimizerSteps, "_unwind", fail)
    progress = []
    rank.rank.heartbeat = SimpleNamespace(record_progress=lambda: progress.append(1))
    optimizer = torch.optim.SGD(torch.nn.Linear(1, 1).parameters())
    for _ in range(3):
        optimizer.step()
    assert len(progress) == 3


@pytest.mark.disables_hooks
def test_shared_memory_hooks(rank, install, monkeypatch, capsys, tmp_path):
    monkeypatch.setattr(shm_tracking, "register_segment", fail)
    monkeypatch.setenv(env.SHM_DIR, str(tmp_path))
    monkeypatch.chdir(tmp_path)
    install(rank.rank, "shared-memory")
    Path("pymp-1").mkdir()
    for name in "ab":
        with socket.socket(socket.AF_UNIX) as listener:
            listener.bind(f"pymp-1/{name}")
    assert capsys.readouterr().err.count("injected") == 1
    install(rank.rank, "shared-memory")
    name = f"/hook-test-{os.getpid()}"
    os.close(_posixshmem.shm_open(name, os.O_CREAT | os.O_EXCL | os.O_RDWR))
    _posixshmem.shm_unlink(name)
    assert capsys.readouterr().err.count("injected") == 1


@pytest.mark.disables_hooks
def test_exec_hook(rank, install, monkeypatch, capsys):
    calls = []
    monkeypatch.setattr(os, "execve", lambda *args: calls.append((*args, Flag.REPLACED in rank.read().flags)))
    monkeypatch.setattr(reexec, "wrap_command", fail)
    install(rank.rank, "exec")
    os.execve(sys.executable, ["python", "train.py"], {})
    assert calls == [(sys.executable, ["python", "train.py"], {}, True)]
    assert capsys.readouterr().err.count("injected") == 1
