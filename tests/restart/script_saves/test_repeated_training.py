"""What a rank knows of an error after its save, and what the restart then does. The attempts run in this process."""

import os
import shutil
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch
from tests.support.restart.verification import start
from tests.worker.hooked import install
from torch.utils.data import DataLoader

from zrun.core.diagnosis.risks import ResumeRiskError
from zrun.formats.script_saves import kept_files, originals
from zrun.formats.script_saves.ledger import Ledger
from zrun.formats.script_saves.restart_undo import undo_restart
from zrun.restart.script_saves import hooks
from zrun.restart.verify import live_objects, results
from zrun.watch.errors import report
from zrun.watch.script_hooks import script_hooks_of
from zrun.watch.steps.framework import framework_steps_of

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


def test_without_a_loader_any_error_between_a_save_and_the_next_update_counts(begin):
    attempt = begin(1).train(2).save()
    assert idle_after_step(attempt.train(2)) is None
    attempt.save().model(torch.ones(20))  # an evaluation without no_grad
    assert idle_after_step(attempt) == 4


def prepare(attempt):
    """Do what precedes the script's first line."""
    for callback in script_hooks_of(attempt.rank).prepare_callbacks:
        callback([])
    return attempt


def remove_unseen(path):
    with hooks.installed_tracker().paused():
        shutil.rmtree(path)


def undo():
    with hooks.installed_tracker().paused():
        return undo_restart(Ledger(Path("run/node-0").absolute(), 2, 0), are_all_gone=True)


def test_a_script_that_has_only_exported_weights_is_not_started_again(begin):
    begin(1).train(2).save().train(3).save()
    with pytest.raises(ResumeRiskError, match="no save has the optimizer's state"):
        prepare(begin(2, late_error=[1, 5]))


@pytest.mark.parametrize("has_optimizer", [False, True])
def test_the_same_holds_for_a_save_after_a_frameworks_loop(begin, has_optimizer, monkeypatch):
    attempt = begin(1)
    monkeypatch.setattr(live_objects, "optimizers", search := Mock(wraps=live_objects.optimizers))
    attempt.optimizers = [torch.optim.Adam(attempt.model.parameters())]
    steps = framework_steps_of(attempt.rank)
    steps.on_train_begin(0, 5)
    attempt.train(5)
    steps.on_step_end(5)
    steps.on_train_end()
    save = attempt.save_all if has_optimizer else attempt.save
    save("other.pt")
    save()
    assert search.call_count == 1
    with nullcontext() if has_optimizer else pytest.raises(ResumeRiskError, match="no save has the optimizer's state"):
        prepare(begin(2, late_error=[1, 5]))


@pytest.mark.parametrize("sign", ["optimizer", "unknown-format", "earlier-load", "restart-args"])
def test_a_script_that_may_resume_gets_a_trial(begin, sign):
    attempt = begin(1).train(2)
    if sign == "optimizer":
        attempt.save_all("full.pt")
    elif sign == "unknown-format":
        Path("checkpoint.pkl").write_bytes(b"state")
    elif sign == "earlier-load":
        attempt.save().train()
        attempt = begin(2).load()
    number = attempt.train(3).save().rank.attempt
    settings = {"restart_args": ["--resume"]} if sign == "restart-args" else {}
    prepare(begin(number + 1, late_error=[number, 5], **settings))
    assert Path("last.pt").stat().st_nlink == 2


@pytest.mark.parametrize("can_link", [True, False])
def test_a_save_that_the_trial_deletes_unseen_is_put_back(begin, monkeypatch, can_link):
    Path("out").mkdir()
    begin(1).train(30).save_all("out/model.pt")
    weights = Path("out/model.pt").read_bytes()
    monkeypatch.setattr(originals, "BUDGET_BYTES", 0)
    if not can_link:
        monkeypatch.setattr(os, "link", refuse)
    second = prepare(begin(2, late_error=[1, 30]))
    remove_unseen("out")
    with pytest.raises(ResumeRiskError, match="does not load them"):
        second.train(30)
    assert undo().put_back == [str(Path("out/model.pt").absolute())]
    assert Path("out/model.pt").read_bytes() == weights


def refuse(*_, **__):
    raise OSError("no room")


def test_there_is_no_trial_if_the_save_cannot_be_kept(begin, monkeypatch):
    begin(1).train(5).save_all()
    monkeypatch.setattr(kept_files, "link", refuse)
    monkeypatch.setattr(kept_files, "copy", refuse)
    with pytest.raises(ResumeRiskError, match=r"cannot keep a copy \(no room\)"):
        prepare(begin(2, late_error=[1, 5]))


def test_a_write_into_a_linked_save_spares_the_original(begin):
    begin(1).train(30).save_all()
    weights = Path("last.pt").read_bytes()
    second = prepare(begin(2, late_error=[1, 30])).save_all()  # its set-up saves the initial weights
    with pytest.raises(ResumeRiskError, match="does not load them"):
        second.train(30)
    undo()
    assert Path("last.pt").read_bytes() == weights


def test_a_trial_that_resumes_leaves_no_link(begin):
    begin(1).train(2).save_all("full.pt").train(3).save()
    prepare(begin(2, late_error=[1, 5])).load().train(30)
    assert Path("last.pt").stat().st_nlink == 1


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
