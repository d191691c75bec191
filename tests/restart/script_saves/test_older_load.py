"""A restart that loads an older checkpoint than the newest is reported, and the newer files are preserved."""

import os
from pathlib import Path

import pytest
import torch
from tests.support.restart.verification import start
from tests.worker.hooked import install

from zrun.core import env
from zrun.core.diagnosis.risks import OLDER_CHECKPOINT, SAVE_KEPT, ResumeRiskError
from zrun.core.ipc.events import RankEventKind
from zrun.restart.script_saves import hooks

__all__ = ["install", "start"]


def resume(attempt, *paths):
    for path in paths:
        attempt.model.load_state_dict(torch.load(path)["model"])
    return attempt


def train(attempt, *paths):
    """Save to each path after two more steps."""
    for path in paths:
        Path(path).parent.mkdir(exist_ok=True)
        attempt.train(2).save_all(path)
    return attempt


def risks(attempt):
    return attempt.outcome[2]


def preserved():
    return {path.name: path.read_bytes() for path in Path("run").rglob("*.pt")}


@pytest.mark.parametrize("first", ["step-2.pt", "interrupted.pt"])
def test_a_fixed_path_is_reported_and_the_newer_files_are_preserved(start, first):
    train(start(1), first).train(2)
    second = train(resume(start(2), first), "step-4.pt", "step-6.pt").train(2)
    assert risks(second) == []
    newer = {name: Path(name).read_bytes() for name in ("step-4.pt", "step-6.pt")}

    third = train(resume(start(3), first), "step-4.pt")
    Path("step-6.pt").unlink()
    Path(first).unlink()
    assert third.outcome == ([2], [True], [OLDER_CHECKPOINT])
    (what,) = third.of(RankEventKind.RESUME_RISK, "what")
    assert f"{first} of step 2, although the job had saved step 6 in {Path.cwd() / 'step-6.pt'}" in what
    assert preserved() == newer


def test_a_newer_file_that_the_set_up_deletes_is_preserved(start):
    train(start(1), "step-2.pt", "step-4.pt").train(2)
    second = resume(start(2), "step-2.pt")
    Path("step-4.pt").unlink()
    assert risks(second.train()) == [OLDER_CHECKPOINT]
    assert list(preserved()) == ["step-4.pt"]


def test_a_strict_job_ends_before_its_first_update(start):
    train(start(1), "step-2.pt", "step-4.pt").train(2)
    second = resume(start(2, strict=True), "step-2.pt")
    loaded = second.model[0].weight.clone()
    with pytest.raises(ResumeRiskError, match="saved step 4"):
        second.train()
    assert torch.equal(second.model[0].weight, loaded)


@pytest.mark.parametrize(
    ("cause", "expected"), [("incident 1: preemption", [OLDER_CHECKPOINT]), ("incident 1: crash", [])]
)
def test_a_save_that_ended_its_attempt_counts_unless_a_fault_may_have_cut_it_off(start, monkeypatch, cause, expected):
    train(start(1), "step-2.pt", "step-4.pt")
    monkeypatch.setenv(env.RESTART_CAUSE, cause)
    assert risks(resume(start(2), "step-2.pt").train()) == expected


def test_a_load_by_another_rank_counts(start):
    train(start(1), "step-2.pt", "step-4.pt").train(2)
    resume(start(2, rank=1, world_size=2), "step-4.pt")
    assert OLDER_CHECKPOINT not in risks(resume(start(2, world_size=2), "step-2.pt").train())


# The nearest harmless neighbours


@pytest.mark.parametrize("reads", [["step-4.pt"], ["step-2.pt", "step-4.pt"]], ids=["newest", "a reference model too"])
def test_a_script_that_loads_its_newest_save_may_prune_the_others(start, reads):
    train(start(1), "step-2.pt", "step-4.pt").train(2)
    second = train(resume(start(2), *reads), "step-6.pt")
    Path("step-2.pt").unlink()
    Path("step-4.pt").unlink()
    assert (risks(second), preserved()) == ([], {})


@pytest.mark.parametrize("name", ["best.pt", "best/state.pt"])
def test_a_newer_copy_of_the_best_model_does_not_count(start, name):
    train(start(1), "last.pt").train(2)
    train(resume(start(2), "last.pt"), name).train(2)
    third = train(resume(start(3), "last.pt"), name)
    assert (risks(third), list(preserved())) == ([SAVE_KEPT], [Path(name).name])  # as any save of another series


def test_a_newer_export_does_not_count(start):
    train(start(1), "step-2.pt").train(2).save("step-4.pt").train(2)
    second = resume(start(2), "step-2.pt").train(2).save("step-4.pt")
    assert (risks(second), preserved()) == ([], {})


def test_another_series_of_the_same_attempt_does_not_count(start):
    train(start(1), "last.pt", "epoch-2.pt").train(2)
    second = train(resume(start(2), "last.pt"), "epoch-2.pt")
    assert (risks(second), list(preserved())) == ([SAVE_KEPT], ["epoch-2.pt"])


@pytest.mark.parametrize("damage", [os.remove, lambda path: os.truncate(path, 100)], ids=["deleted", "truncated"])
def test_a_newer_save_that_cannot_be_loaded_does_not_count(start, damage):
    train(start(1), "step-2.pt", "step-4.pt").train(2)
    second = start(2)
    with hooks.current().paused():
        damage("step-4.pt")
    assert risks(resume(second, "step-2.pt").train()) == []


def test_the_saves_that_a_job_has_left_behind_count_only_once(start):
    train(start(1), "step-2.pt", "step-4.pt", "step-6.pt").train(2)
    train(resume(start(2), "step-2.pt"), "step-4.pt").train(2)
    assert risks(resume(start(3), "step-4.pt").train()) == []
