"""What a rank knows of an error after its save, and what the restart then does. The attempts run in this process."""

import shutil
from pathlib import Path

import pytest
import torch
from tests.support.restart.verification import start
from tests.worker.hooked import install
from torch.utils.data import DataLoader

from zrun.core.diagnosis.risks import ResumeRiskError
from zrun.formats.script_saves.ledger import Ledger
from zrun.formats.script_saves.restart_undo import undo_restart
from zrun.restart.verify import results
from zrun.watch.errors import report

__all__ = ["install", "start"]


@pytest.fixture
def begin(start, monkeypatch):
    monkeypatch.setattr(results, "_KILLED_WITHIN_S", 0)
    return start


def idle_after_step(attempt, error=None):
    return report.record_origin(attempt.rank, error or KeyError("test_error"))["idle_after_step"]


def train_on_loader(attempt):
    for _ in DataLoader(range(3)):
        attempt.train()
    return attempt


def test_an_evaluation_is_no_training_but_the_next_batch_is(begin):
    attempt = train_on_loader(begin(1)).save()
    with torch.no_grad():
        list(DataLoader(range(3)))
    assert idle_after_step(attempt) == 3
    next(iter(DataLoader(range(3))))
    assert idle_after_step(attempt) is None


def test_a_loaders_error_is_not_the_scripts(begin):
    attempt = train_on_loader(begin(1)).save()
    with pytest.raises(ZeroDivisionError) as caught, torch.no_grad():
        list(DataLoader(range(3), collate_fn=lambda _: 1 / 0))
    assert idle_after_step(attempt, caught.value) is None


def test_without_a_loader_only_a_final_save_without_later_gradients_counts(begin):
    attempt = begin(1).train(2).save()
    assert idle_after_step(attempt.train(2).save()) is None
    assert idle_after_step(attempt.save("final.pt")) == 4
    attempt.model(torch.ones(20))
    assert idle_after_step(attempt) is None


def test_a_restart_that_loads_nothing_is_ended_and_the_files_are_put_back(begin):
    Path("out").mkdir()
    begin(1).train(30).save("out/model.pt")
    weights = Path("out/model.pt").read_bytes()
    second = begin(2, late_error=[1, 30])
    shutil.rmtree("out")
    with pytest.raises(ResumeRiskError, match=r"weights of step 30 in \S+/out/model.pt"):
        second.train(30)
    undo_restart(Ledger(Path("run/node-0").absolute(), 2, 0), are_all_gone=True)
    assert Path("out/model.pt").read_bytes() == weights


def test_it_is_ended_before_its_first_save(begin):
    begin(1).train(5).save()
    weights = Path("last.pt").read_bytes()
    with pytest.raises(ResumeRiskError):
        begin(2, late_error=[1, 5]).train(2).save()
    assert Path("last.pt").read_bytes() == weights


def test_a_restart_that_loads_its_save_goes_on(begin):
    begin(1).train(5).save()
    assert begin(2, late_error=[1, 5]).load().train(30).outcome == ([5], [True], [])


@pytest.mark.parametrize("later_save", ["none", "in-cleanup", "no-weights"])
def test_a_restart_starts_over_if_no_weights_were_saved_just_before_the_error(begin, later_save):
    first = begin(1).train(2).save().train(3)
    if later_save == "no-weights":
        torch.save({"scores": torch.ones(3)}, "scores.pt")
    try:
        {}["test_error"]
    except KeyError:
        if later_save == "in-cleanup":
            first.save()
    assert begin(2, late_error=[1, 5]).train(30).outcome[2] == ["checkpoint-not-resumed"]
