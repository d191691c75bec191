"""A script that overwrites its only checkpoint in place is warned, and is not blamed once a fault has destroyed it."""

import os
import shutil
from pathlib import Path

import pytest
import torch
from tests.support.restart.handover import parse
from tests.support.restart.verification import start
from tests.worker.hooked import install

from zrun.core.ipc.events import RankEventKind

__all__ = ["install", "parse", "start"]


def warnings(attempt):
    return attempt.of(RankEventKind.WARNING, "message")


def train(attempt, save):
    for step in (2, 4, 6):
        save(attempt.train(2), step)
    return attempt.train(2)


def in_place(attempt, _step):
    attempt.save_all()


def beside_an_export(attempt, _step):
    attempt.save_all().save("best.pt")


def in_two_files(attempt, _step):
    torch.save(attempt.save("model.pt").optimizers[0].state_dict(), "optimizer.pt")


def into_an_open_file(attempt, _step, name="last.pt"):
    with Path(name).open("wb") as file:
        attempt.save_all(file)


@pytest.mark.parametrize("save", [in_place, beside_an_export, in_two_files, into_an_open_file])
def test_the_job_is_warned_once(start, save):
    (warning,) = warnings(train(start(1), save))
    assert "overwrites its checkpoint in place" in warning
    assert not [text for text in warnings(train(start(2), save)) if "in place" in text]


def test_the_advised_lines_save_without_a_warning(start):
    (warning,) = warnings(train(start(1), in_place))
    lines = warning.split("`")[1::2]
    shutil.rmtree("run/node-0")
    Path("run/node-0").mkdir()

    def as_advised(attempt, step):
        state = {"model": attempt.model.state_dict(), "optimizer": attempt.optimizers[0].state_dict(), "step": step}
        exec("\n".join(lines), {"os": os, "torch": torch, "state": state})

    again = train(start(1), as_advised)
    assert warnings(again) == []
    assert again.of(RankEventKind.SCRIPT_SAVED, "step") == [2, 4, 6]
    assert torch.load("last.pt")["step"] == 6


def numbered_too(attempt, step):
    attempt.save_all().save_all(f"step-{step}.pt")


def alternating(attempt, step):
    attempt.save_all(f"slot-{step % 4}.pt")


def after_a_rename(attempt, _step):
    if Path("last.pt").exists():
        Path("last.pt").replace("last.pt.old")
    attempt.save_all()


def with_a_copy(attempt, _step):
    attempt.save_all()
    shutil.copy("last.pt", "spare.pt")


def only_weights(attempt, _step):
    attempt.save("model.pt")


def into_new_open_files(attempt, step):
    into_an_open_file(attempt, step, f"step-{step}.pt")


@pytest.mark.parametrize(
    "save", [numbered_too, alternating, after_a_rename, with_a_copy, only_weights, into_new_open_files]
)
def test_other_ways_to_save_get_no_warning(start, save):
    assert warnings(train(start(1), save)) == []


def test_a_first_save_over_the_file_of_an_earlier_job_gets_no_warning(start):
    Path("last.pt").write_bytes(b"")
    assert warnings(start(1).train(2).save_all().train(2)) == []


@pytest.mark.parametrize(("save", "name"), [(in_place, "last.pt"), (in_two_files, "optimizer.pt")])
@pytest.mark.parametrize("size", [0, 100])
def test_a_destroyed_checkpoint_is_reported_and_the_script_is_not_blamed(start, parse, save, name, size):
    save(train(start(1), save), 8)
    os.truncate(name, size)

    second = start(2)
    assert parse(("--resume", {})) is None
    train(second, save)
    assert second.of(RankEventKind.RESUME_RISK, "code") == ["checkpoint-destroyed"]
    assert (
        f"after step 8 was cut off while it overwrote {Path.cwd() / name}"
        in second.of(RankEventKind.RESUME_RISK, "what")[0]
    )
    assert not list(Path("run").rglob(name))
    assert second.of(RankEventKind.SCRIPT_SAVED, "resumable") == [True] * 3


def test_a_job_with_another_checkpoint_resumes_from_that(start, parse):
    train(start(1), numbered_too).save_all("best.pt").train(2).save_all("best.pt")
    os.truncate("best.pt", 0)
    second = start(2)
    assert parse(("--resume", {})) in {"last.pt", "step-6.pt"}
    assert second.of(RankEventKind.RESUME_RISK, "code") == []
    assert "best.pt, which has destroyed that file" in warnings(second)[0]


def test_a_whole_last_save_is_not_called_destroyed(start, parse):
    train(start(1), in_place).save_all()
    second = start(2)
    assert parse(("--resume", {})) == "last.pt"
    assert second.of(RankEventKind.RESUME_RISK, "code") == warnings(second) == []
