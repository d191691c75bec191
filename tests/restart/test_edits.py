"""Which edits end an automatic restart. The attempts run in this process, under the real hooks."""

import os
import shutil
import time
from pathlib import Path

import pytest
import torch
from tests.support.restart.verification import start
from tests.worker.hooked import install
from torch.utils.data import DataLoader

from zrun.core.diagnosis.risks import ResumeRiskError
from zrun.restart.script_saves import hooks
from zrun.restart.verify import results
from zrun.restart.verify.edits import edits_of

__all__ = ["install", "start"]

POINTS = torch.linspace(1, 2, 40 * 20).view(40, 20)


@pytest.fixture
def begin(start, monkeypatch):
    monkeypatch.setattr(results, "_KILLED_WITHIN_S", 0)

    def begin(number, *, is_edited=True, requested=1, **settings):
        attempt = start(number, requested_attempt=requested, **settings)
        edits_of(attempt.rank).record_start(["train.py"] if is_edited and number > 1 else [])
        return attempt

    return begin


def prefetch(loader):
    batches = iter(loader)
    held = next(batches)
    for batch in batches:
        yield held
        held = batch


def train(attempt, first, last, *, weight=1.0, collate=None, noise=lambda: 1.0, read=iter):
    """Train the steps from `first` to `last`, and save after every fifth."""
    if first > 1:
        attempt.load()
    (optimizer,) = attempt.optimizers
    for step, batch in enumerate(read(DataLoader(POINTS[first - 1 :], collate_fn=collate)), first):
        (attempt.model(batch).square().mean() * weight * noise()).backward()
        optimizer.step()
        optimizer.zero_grad()
        if step % 5 == 0:
            attempt.save()
        if step == last:
            return


def augment(samples):
    return torch.stack(samples) * (1 + 9 * int.from_bytes(os.urandom(4)) / 2**32)


@pytest.mark.parametrize("read", [iter, prefetch])
def test_another_loss_on_equal_inputs_ends_the_job_before_an_update(begin, read):
    train(begin(1), 1, 8, read=read)
    second = begin(2)
    with pytest.raises(ResumeRiskError, match=r"train\.py changed while the job ran, and step 6 now has a loss of"):
        train(second, 6, 8, weight=2.0, read=read)
    assert torch.equal(second.model[0].weight, torch.load("last.pt")["0.weight"])


@pytest.mark.parametrize("options", [{"is_edited": False}, {"requested": 2}, {"allow_changed": ["code"]}])
def test_another_loss_ends_neither_an_unedited_restart_nor_an_accepted_edit(begin, options):
    train(begin(1, allow_changed=options.get("allow_changed", [])), 1, 8)
    second = begin(2, **options)
    train(second, 6, 8, weight=2.0)
    assert second.outcome[2] == ["loss-differs"]


def test_another_loss_is_only_reported_if_the_job_asks_for_restarts(begin):
    train(begin(1, restarts_requested=True), 1, 8)
    second = begin(2, restarts_requested=True)
    train(second, 6, 8, weight=2.0)
    assert second.outcome[2] == ["loss-differs"]


def test_an_edit_that_keeps_the_loss_is_verified(begin):
    train(begin(1), 1, 8)
    second = begin(2)
    train(second, 6, 8)
    assert second.outcome == ([5], [True], [])


def test_random_augmentation_explains_another_loss(begin):
    train(begin(1), 1, 8, collate=augment)
    second = begin(2)
    train(second, 6, 8, weight=1000.0, collate=augment)
    assert second.outcome[2] == ["loss-differs"]


@pytest.mark.parametrize("is_own", [False, True])
def test_other_random_numbers_explain_another_loss(begin, is_own):
    generator = torch.Generator() if is_own else None

    def draw():
        return 1 + torch.rand((), generator=generator)

    train(begin(1), 1, 8, noise=draw)
    second = begin(2)
    train(second, 6, 8, weight=10.0, noise=draw)
    assert second.outcome[2] == ["loss-differs" if is_own else "generators-differ"]


def test_a_loss_that_an_unedited_resume_has_changed_too_proves_nothing(begin):
    train(begin(1), 1, 8)
    train(begin(2, is_edited=False), 6, 13, weight=2.0)
    third = begin(3)
    train(third, 11, 13, weight=4.0)
    assert third.outcome[2] == ["loss-differs"]


def test_an_edit_that_a_resume_has_accepted_explains_another_loss(begin):
    train(begin(1), 1, 8)
    begin(2, requested=2)
    third = begin(3, requested=2)
    train(third, 6, 8, weight=2.0)
    assert third.outcome[2] == ["loss-differs"]


def write_as_someone_else(name, age_s=-60.0):
    """Write a file without an audit event for its name."""
    Path(name).parent.mkdir(exist_ok=True)
    descriptor = os.open(name, os.O_RDWR | os.O_CREAT)
    os.write(descriptor, b"the next experiment")
    os.close(descriptor)
    os.utime(name, (time.time() - age_s,) * 2)


def replace_by_rename(attempt, name):
    attempt.save(f"{name}.tmp")
    Path(f"{name}.tmp").replace(name)


@pytest.mark.parametrize("name", ["next/model.pt", "best.pt"])
@pytest.mark.parametrize("replace", [lambda attempt, name: attempt.save(name), replace_by_rename])
def test_a_model_that_someone_else_has_written_is_not_replaced(begin, name, replace):
    begin(1).train(2).save("best.pt").train(2).save().train(2)
    write_as_someone_else(name)
    second = begin(2).load().train()
    with pytest.raises(ResumeRiskError, match=f"{name}, which someone else has written"):
        replace(second, name)
    assert Path(name).read_bytes().startswith(b"the next experiment")


def test_nor_does_the_set_up_delete_it(begin):
    begin(1).train(2)
    write_as_someone_else("next/model.pt")
    begin(2)
    with pytest.raises(ResumeRiskError, match="someone else"):
        shutil.rmtree("next")
    assert Path("next/model.pt").exists()


@pytest.mark.parametrize(("age_s", "options"), [(60.0, {}), (-60.0, {"is_edited": False}), (-60.0, {"requested": 2})])
def test_an_older_model_is_replaced_and_so_is_any_without_an_unaccepted_edit(begin, age_s, options):
    begin(1).train(2).save().train(2)
    write_as_someone_else("next/model.pt", age_s)
    begin(2, **options).load().train().save("next/model.pt")
    assert "0.weight" in torch.load("next/model.pt")


def test_the_jobs_own_files_are_replaced(begin, monkeypatch):
    """Their times are later than the job's start."""
    with monkeypatch.context() as earlier:
        earlier.setattr(time, "time", lambda: 1.0)
        first = begin(1)
    first.save("initial.pt").train(2).save("best.pt").train(2).save()
    second = begin(2).save("initial.pt").load().train().save("best.pt").train().save()
    assert second.outcome == ([4], [True], [])


def download(*names):
    """Write the files again with their content, as a child process would."""
    time.sleep(0.02)  # a file's times come from a clock that lags by up to a tick
    for name in names:
        os.utime(name, (time.time() + 60,) * 2)


@pytest.mark.parametrize("is_before_the_attempt", [False, True])
def test_a_download_from_which_the_script_has_resumed_is_replaced(begin, is_before_the_attempt):
    begin(1).train(2).save().train(2)
    if is_before_the_attempt:
        download("last.pt")
    second = begin(2)
    if not is_before_the_attempt:
        download("last.pt")
    assert second.load().train().save().outcome == ([2], [True], [])


def test_so_is_a_file_that_the_set_up_has_downloaded_with_it(begin):
    begin(1).train(2).save("best.pt").train(2).save().train(2)
    second = begin(2)
    download("best.pt", "last.pt")
    assert second.load().train().save().save("best.pt").outcome == ([4], [True], [])


@pytest.mark.parametrize("moment", ["before the attempt", "in a set-up without a download", "after the resume"])
def test_a_verified_resume_does_not_excuse_what_someone_else_writes(begin, moment):
    name = "last.pt" if moment == "after the resume" else "best.pt"
    begin(1).train(2).save("best.pt").save().train(2)
    if moment == "before the attempt":
        write_as_someone_else(name)
    second = begin(2)
    download(name if moment == "in a set-up without a download" else "last.pt")
    second.load().train(2)
    if moment == "after the resume":
        download(name)
    with pytest.raises(ResumeRiskError, match=f"{name}, which someone else has written"):
        second.save(name)


def test_a_file_with_other_weights_is_foreign_although_the_script_has_loaded_it(begin):
    first = begin(1).train(2).save().train(2)
    with hooks.current().paused():
        first.save()
    download("last.pt")
    with pytest.raises(ResumeRiskError, match="someone else"):
        begin(2).load().train().save()
