"""A restart saves no step for which a far higher loss may yet end it."""

from contextlib import suppress
from unittest.mock import patch

import pytest
import torch
from tests.support.restart.verification import start
from tests.worker.hooked import install

from zrun.core.diagnosis.risks import ResumeRiskError
from zrun.core.ipc.heartbeat import StopKind
from zrun.core.ipc.snapshots import SNAPSHOT_SLOTS
from zrun.restart.verify import high_losses, results
from zrun.state.tensors import allowance
from zrun.watch.rank import context
from zrun.watch.steps.stops import StopHandler
from zrun.worker import Session

__all__ = ["install", "start"]

SAVED = 30
HIGH = 6.0
WAYS_TO_SAVE = {
    "snapshots": {"memory_every": "1"},
    "checkpoints": {"memory_every": "off", "save_every_steps": 1},
}


@pytest.fixture
def train(start, tmp_path, monkeypatch):
    """After a first attempt that has saved, run one with these losses, and return the step that it resumes from."""
    monkeypatch.setattr(allowance, "_heartbeats", [])  # a Session leaves its own there, which the test then closes
    monkeypatch.setattr(results, "_KILLED_WITHIN_S", 0)
    monkeypatch.setattr(high_losses, "_WRITE_EVERY_S", 0)
    monkeypatch.setenv("ZRUN_CHECKPOINT_DIR", str(tmp_path / "checkpoints"))
    monkeypatch.setenv("ZRUN_RESUME_STEP", "0")
    monkeypatch.setattr("zrun.state.session.loop.ensure_group", lambda *_: (0, 1))
    slots = {kind: str(tmp_path / kind) for kind in SNAPSHOT_SLOTS}
    for kind in slots:
        (tmp_path / kind).touch()
    monkeypatch.setattr("zrun.state.snapshot.files.list_snapshot_files", lambda _: {0: slots})

    def train(number, losses, **settings):
        attempt = start(number, **{"requested_attempt": 1} | settings)
        monkeypatch.setattr(context, "_here", [attempt.rank])
        optimizer = attempt.optimizers[0]
        with suppress(InterruptedError), Session(model=attempt.model, optimizer=optimizer) as run:
            for index, step in enumerate(run.steps(100)):
                run._loop.saver.checkpoints.finish()
                output = attempt.model(torch.ones(20)).sum()
                (output - output.detach() + [*losses, 2.0, 2.0][index]).backward()
                optimizer.step()
                optimizer.zero_grad()
                resumed = step - index - 1
                if index == len(losses):
                    raise InterruptedError
        return resumed

    train(1, [2.0] * (SAVED + 4), memory_every="off", save_every_steps=SAVED)
    return train


@pytest.mark.parametrize("way", WAYS_TO_SAVE)
@pytest.mark.parametrize("losses", [[2.0], [HIGH, HIGH, 2.0]])
def test_the_first_step_with_an_ordinary_loss_is_saved(train, way, losses):
    assert train(2, losses, **WAYS_TO_SAVE[way]) == SAVED
    assert train(3, [], **WAYS_TO_SAVE[way]) == SAVED + len(losses)


def test_a_job_that_asks_for_restarts_saves_each_step(train):
    train(2, [HIGH], memory_every="1", restarts_requested=True)
    assert train(3, []) == SAVED + 1


def test_a_stop_is_not_delayed(train):
    with patch.object(StopHandler, "on_step_end", return_value=StopKind.STOP), pytest.raises(SystemExit, match="0"):
        train(2, [HIGH] * 3)
    assert train(3, []) == SAVED + 1


@pytest.mark.parametrize("settings", [*WAYS_TO_SAVE.values(), {"save_at": SAVED + 1}], ids=[*WAYS_TO_SAVE, "retry"])
def test_an_ended_restart_keeps_the_state_that_it_has_loaded(train, settings):
    with pytest.raises(ResumeRiskError, match="steps 31 to 33 had losses of at least 6,"):
        train(2, [HIGH] * 3, **settings)
    assert train(3, [], requested_attempt=3) == SAVED
