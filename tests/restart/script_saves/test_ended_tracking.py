"""An error that ends the tracking leaves an outdated ledger, on which a later attempt must base no finding."""

import errno
from pathlib import Path

import pytest
import torch
from tests.support.restart.verification import start
from tests.worker.hooked import install

from zrun.core.ipc.events import RankEventKind
from zrun.formats.script_saves.ledger import Ledger
from zrun.restart.script_saves import hooks

__all__ = ["install", "start"]

pytestmark = pytest.mark.disables_hooks


def fail(*_):
    raise OSError(errno.ESTALE, "Stale file handle")


def break_tracking(attempt):
    """Have the next file operation end the tracking."""
    hooks.installed_tracker().listeners.insert(0, fail)
    return attempt


def test_a_replaced_checkpoint_is_not_taken_for_the_recorded_one(start, capsys):
    break_tracking(start(1).train(5).save().train(5)).save().train(2)
    second = start(2).load().train(3)
    assert second.outcome == ([], [], [])
    assert "The resume's step is unknown and unchecked" in capsys.readouterr().err

    second.save().train()
    assert start(3).load().train().outcome == ([3], [True], [])


def test_a_checkpoint_that_zrun_passes_does_not_end_the_job(start):
    break_tracking(start(1).train(5).save().train(5)).save().train(2)
    second = start(2)
    hooks.expect_resume("last.pt")
    assert second.load().train(30).outcome == ([], [], [])


def test_a_later_attempt_may_replace_it_too(start):
    start(1).train(5).save().train()
    break_tracking(start(2).load().train(5)).save().train()
    assert start(3).load().train(3).outcome == ([], [], [])


def test_the_end_is_recorded_once_the_storage_is_back(start, monkeypatch):
    first = break_tracking(start(1).train(5).save().train(5))
    with monkeypatch.context() as outage:
        outage.setattr(Ledger, "_write_once", fail)
        first.save()
    first.train(2)
    assert start(2).load().train(3).outcome == ([], [], [])


def test_a_save_in_which_the_tracking_has_ended_is_not_taken_for_a_cut_off_one(start):
    first = start(1)
    for step in (5, 10):
        first.train(5)
        Path(f"step-{step}").mkdir()
        first.save(f"step-{step}/model.pt")
        if step == 10:
            break_tracking(first)
        torch.save(first.optimizers[0].state_dict(), f"step-{step}/optimizer.pt")
    first.train(2)

    second = start(2)
    assert sorted(path.name for path in Path("step-10").iterdir()) == ["model.pt", "optimizer.pt"]
    assert second.of(RankEventKind.WARNING, "message") == []


@pytest.mark.parametrize(("without", "outcome"), [("", ([5], [True], [])), ("1.", ([5], [False], ["weights-differ"]))])
def test_the_saves_of_other_ranks_are_still_checked(start, without, outcome):
    start(1).train(5).save().train()
    break_tracking(start(1, rank=1, world_size=2).train(6)).save("random-state-1.pt")
    assert start(2).load(without=without).train().outcome == outcome
