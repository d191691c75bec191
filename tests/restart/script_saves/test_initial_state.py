"""A restart whose optimizer begins with another state than the first attempt's has resumed, whatever file it read."""

import copy
from pathlib import Path

import pytest
import torch
from tests.support.restart.verification import start
from tests.worker.hooked import install

from zrun.core.diagnosis.risks import ResumeRiskError
from zrun.core.ipc.events import RankEventKind
from zrun.restart.script_saves import hooks
from zrun.restart.verify import results

__all__ = ["install", "start"]


def adam(weights):
    return torch.optim.Adam(weights)


def adagrad(weights):
    return torch.optim.Adagrad(weights, initial_accumulator_value=0.1)


def prepared(weights):
    """Accelerate's `prepare()` loads the optimizer's own, empty state."""
    optimizer = adam(weights)
    optimizer.load_state_dict(optimizer.state_dict())
    return optimizer


def with_slow_weights(weights):
    """Like Lookahead, it begins with a copy of the weights, which differ between unseeded attempts."""
    optimizer = torch.optim.SGD(weights, lr=0.001, momentum=0.9)
    for weight in weights:
        optimizer.state[weight]["slow"] = weight.detach().clone()
    return optimizer


def pretrained(weights):
    """Every start loads the state of another job."""
    optimizer = torch.optim.SGD(weights, lr=0.001, momentum=0.9)
    for weight in weights:
        optimizer.state[weight]["momentum_buffer"] = torch.linspace(1, 2, weight.numel()).view_as(weight)
    return optimizer


OPTIMIZERS = [adam, adagrad, prepared, with_slow_weights, pretrained]


@pytest.fixture
def begin(start, monkeypatch):
    monkeypatch.setattr(results, "_KILLED_WITHIN_S", 0)

    def begin(number, create=adam, **settings):
        attempt = start(number, **settings)
        attempt.optimizers = [create(list(attempt.model.parameters()))]
        return attempt

    return begin


def upload(attempt):
    return copy.deepcopy((attempt.model.state_dict(), attempt.optimizers[0].state_dict()))


def download(attempt, bucket):
    weights, state = copy.deepcopy(bucket)
    attempt.model.load_state_dict(weights)
    attempt.optimizers[0].load_state_dict(state)
    return attempt


def has_loaded(attempt):
    return attempt.of(RankEventKind.PROTECTION, "has_loaded")[-1]


@pytest.mark.parametrize("create", OPTIMIZERS)
def test_a_resume_from_a_download_goes_on_after_a_late_error_and_keeps_the_newer_save(begin, create, capfd):
    first = begin(1, create).train(2)
    bucket = upload(first)
    first.train(2).save_all()
    newer = Path("last.pt").read_bytes()

    second = download(begin(2, create, late_error=[1, 4]), bucket).train(2).save_all().train()
    assert (second.outcome, has_loaded(second)) == (([], [], []), True)
    assert "step is unknown" in capfd.readouterr().err
    assert Path("run/preserved/attempt-1/last.pt").read_bytes() == newer


@pytest.mark.parametrize("create", OPTIMIZERS)
def test_a_restart_with_the_first_attempts_state_has_started_over(begin, create):
    begin(1, create).train(4).save_all()
    with pytest.raises(ResumeRiskError, match="train from step 1 again"):
        begin(2, create, late_error=[1, 4]).train(2).save_all()


def test_a_step_that_only_creates_the_state_is_no_resume(begin):
    begin(1).train(4).save_all()
    second = begin(2)
    for weight in second.model.parameters():
        weight.grad = torch.zeros_like(weight)
    second.optimizers[0].step()
    assert second.train(30).outcome[2] == ["checkpoint-not-resumed"]


def test_each_resume_from_the_same_copy_counts_even_if_zrun_has_seen_no_save(begin):
    bucket = upload(begin(1).train(2))
    assert [has_loaded(download(begin(number), bucket).train(2)) for number in (2, 3)] == [True, True]
    assert has_loaded(begin(4).train(2)) is False


def test_a_rank_without_a_state_follows_one_that_has_loaded_its_own(begin):
    begin(1, rank=0, world_size=2).train(2).save_all()
    bucket = upload(begin(1, rank=1, world_size=2).train(2))
    download(begin(2, rank=1, world_size=2), bucket).train()
    second = begin(2, rank=0, world_size=2).train(30)
    assert (second.outcome[2], has_loaded(second)) == ([], True)


def test_an_ordinary_start_records_nothing(begin):
    begin(1).train(2)
    assert [entry["event"] for entry in hooks.current().ledger.read()] == ["stepped"]
