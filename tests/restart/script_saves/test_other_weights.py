"""The first checkpoint from which a resume gets other weights outlives the script's pruning."""

import os
import shutil
from pathlib import Path

import pytest
from tests.support.restart.verification import start
from tests.worker.hooked import install

from zrun.core.host import file_system
from zrun.core.ipc.events import RankEventKind

__all__ = ["install", "start"]

KEPT = Path("run/preserved/resumed-step-5")


def finding(attempt):
    (what,) = attempt.of(RankEventKind.RESUME_RISK, "what")
    return what


def test_only_the_jobs_first_such_checkpoint_is_preserved(start):
    start(1).train(5).save("5.pt")
    trained = Path("5.pt").read_bytes()
    second = start(2).load("5.pt", without=".").train(5).save("10.pt")
    Path("5.pt").unlink()
    assert finding(second).endswith(
        f"differ from the trained weights; that checkpoint is preserved in {KEPT.absolute()}/5.pt"
    )

    assert "preserved" not in finding(start(3).load("10.pt", without=".").train())
    assert [(path, path.read_bytes()) for path in Path("run/preserved").rglob("*.pt")] == [(KEPT / "5.pt", trained)]


@pytest.mark.parametrize("has_other_name", [False, True])
@pytest.mark.parametrize("is_restarted_again", [False, True])
def test_a_save_in_place_does_not_change_it(start, has_other_name, is_restarted_again):
    start(1).train(5).save()
    trained = Path("last.pt").read_bytes()
    if has_other_name:
        os.link("last.pt", "published.pt")
    attempt = start(2).load(without=".").train()
    if is_restarted_again:
        attempt = start(3).load().train()
    attempt.save()
    assert (KEPT / "last.pt").read_bytes() == trained != Path("last.pt").read_bytes()
    assert not has_other_name or Path("published.pt").samefile("last.pt")


@pytest.mark.parametrize("mode", ["wb", "r+b"])
def test_a_save_into_an_open_file_arrives_there(start, mode):
    start(1).train(5).save()
    trained = Path("last.pt").read_bytes()
    second = start(2).load(without=".").train()
    with Path("last.pt").open(mode) as file:
        second.save(file)
    assert (KEPT / "last.pt").read_bytes() == trained != Path("last.pt").read_bytes()


def test_a_folder_is_preserved_whole(start):
    first = start(1).train(5)
    Path("out/step-5").mkdir(parents=True)
    first.save("out/step-5/model.pt")
    Path("out/step-5/vocab.txt").write_text("words")
    second = start(2).load("out/step-5/model.pt", without=".").train()
    shutil.rmtree("out/step-5")
    assert finding(second).endswith(f"{KEPT.absolute()}/step-5")
    assert sorted(path.name for path in (KEPT / "step-5").iterdir()) == ["model.pt", "vocab.txt"]


def test_it_takes_no_room_that_the_next_save_needs(start, monkeypatch):
    start(1).train(5).save()
    monkeypatch.setattr(file_system, "free_bytes", lambda _: Path("last.pt").stat().st_size)
    assert "could not be preserved (not enough free space)" in finding(start(2).load(without=".").train())
    assert not KEPT.exists()


def test_a_resume_with_the_trained_weights_preserves_nothing(start):
    start(1).train(5).save()
    start(2).load().train().save()
    assert not Path("run/preserved").exists()
