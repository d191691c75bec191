"""Which checkpoint a restarted `train()` or `fit()` call gets."""

import os
from pathlib import Path
from types import SimpleNamespace

import pytest
from tests.worker.hooked import install
from tests.worker.saved_work.test_saved_work import attempt

from zrun.integrations.resume import call_matching, framework_checkpoints
from zrun.integrations.resume.call_matching import Call
from zrun.integrations.resume.chooser import Candidate
from zrun.integrations.resume.framework_checkpoints import AutoResume, Format

__all__ = ["attempt", "install"]
FILES = Format("Toy", lambda path: Candidate(path, 0), lambda path: "truncated" if path.name == "bad" else None)


@pytest.fixture
def restart(attempt, monkeypatch):
    def start(number, **settings):
        rank = attempt(number, **settings).rank
        rank.heartbeat = SimpleNamespace(has_flag=lambda _: False)
        monkeypatch.setattr(framework_checkpoints, "current_rank", lambda: rank)

    start(1)
    return start


def train(directory="out", site="train.py:9", *, saves=(), finish=False, model="m", requested=None):
    auto = AutoResume(lambda: Call(directory, site, model, requested), FILES, leader=True)
    chosen = auto.resume(1)
    for name in saves:
        with auto.saving(name.__str__):
            Path(name).write_text("state")
    if finish:
        auto.finish()
    return chosen


@pytest.mark.parametrize("change", [{}, {"directory": "12-30"}, {"site": "train.py:11"}])
def test_the_newest_complete_checkpoint_is_chosen(restart, change):
    assert train(saves=["5", "10", "bad"]) is None
    for number in (2, 3):
        restart(number)
        assert train(**change) == "10"


def test_a_checkpoint_that_another_job_replaced_is_skipped(restart):
    train(saves=["5", "10"])
    os.utime("10", (1, 1))
    restart(2)
    assert train() == "5"


@pytest.mark.parametrize(("written", "expected"), [(True, "10"), (False, None)])
def test_an_interrupted_save_counts_only_if_it_wrote_the_file(restart, written, expected):
    Path("10").write_text("of another job")
    save = AutoResume(lambda: Call("out", "train.py:9", "m"), FILES, leader=True).saving(lambda: "10")
    save.__enter__()
    if written:
        Path("10").write_text("state")
    restart(2)
    assert train() == expected


def test_each_fold_gets_its_own_checkpoint_even_if_finished_ones_are_skipped(restart, capsys):
    train("fold0", saves=["a"], finish=True)
    restart(2)
    assert train("fold1", saves=["b"]) is None
    restart(3)
    assert [train(f"fold{fold}") for fold in range(3)] == ["a", "b", None]
    assert "resume risk" not in capsys.readouterr().err


def test_an_ambiguous_match_is_reported_and_not_resumed(restart, capsys):
    train(saves=["a"], finish=True)
    train(saves=["b"])
    restart(2)
    assert train() is None
    assert "without reading b" in capsys.readouterr().err


def test_the_users_choice_is_respected(restart):
    train(saves=["5", "10"], requested="pretrained")
    restart(2)
    assert train(requested="pretrained") == "10"
    restart(3)
    assert train(requested="5") is None
    restart(4, resume="never")
    assert train() is None
    restart(5)
    assert train(model="wider") is None


def test_an_internal_error_does_not_break_training(restart, monkeypatch, capsys):
    restart(2)
    monkeypatch.setattr(call_matching, "match", lambda *_: 1 / 0)
    assert train(saves=["5"], finish=True) is None
    assert Path("5").exists()
    assert capsys.readouterr().err.count("automatic resume was disabled") == 1
