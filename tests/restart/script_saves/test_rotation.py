"""A script that deletes its newest save and keeps older ones gets one warning, and an ordinary rotation none."""

from pathlib import Path

import pytest
from tests.support.restart.verification import start
from tests.worker.hooked import install

from zrun.core.ipc.events import RankEventKind

__all__ = ["install", "start"]


def warnings(attempt):
    return [text for text in attempt.of(RankEventKind.WARNING, "message") if "newest save" in text]


def rotate(attempt, numbers, *, keep, key=str, prunes_first=False):
    def prune(count):
        for path in sorted(Path().glob("ckpt-*.pt"), key=key, reverse=True)[count:]:
            path.unlink()

    for number in numbers:
        attempt.train(2)
        if prunes_first:
            prune(keep - 1)
        attempt.save(f"ckpt-{number}.pt")
        prune(keep)
    return attempt.train(2)


def number_of(path):
    return int(path.stem.removeprefix("ckpt-"))


@pytest.mark.parametrize("prunes_first", [False, True])
@pytest.mark.parametrize("keep", [1, 3])
def test_an_ordinary_rotation_beside_a_best_model_gets_no_warning(start, keep, prunes_first):
    attempt = start(1).train(2).save("best.pt")
    assert not warnings(rotate(attempt, range(7, 13), keep=keep, key=number_of, prunes_first=prunes_first))


def test_deleting_all_saves_or_one_of_two_copies_gets_no_warning(start):
    attempt = rotate(start(1), range(3), keep=3).save("last.pt").save("ckpt-3.pt")
    Path("ckpt-3.pt").unlink()
    attempt.train(2).save("ckpt-4.pt")
    for path in sorted(Path().glob("ckpt-*"), reverse=True):
        path.unlink()
    assert not warnings(attempt.train(2))


def test_names_that_are_sorted_as_text_get_one_warning_in_the_job(start):
    (warning,) = warnings(rotate(start(1), range(8, 13), keep=2))
    assert "ckpt-10.pt of step 6" in warning
    assert not warnings(rotate(start(2).load("ckpt-9.pt"), range(10, 13), keep=2))


def test_numbers_that_begin_again_after_a_resume_get_a_warning(start):
    rotate(start(1), range(6), keep=3, prunes_first=True)
    assert len(warnings(rotate(start(2).load("ckpt-5.pt"), range(3), keep=3, prunes_first=True))) == 1
