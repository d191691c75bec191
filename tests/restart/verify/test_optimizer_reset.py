"""A restart that zrun has made resume ends if its optimizer is new again. Any other resume from weights goes on."""

import argparse
import sys
from functools import partial

import pytest
import torch
from tests.support.restart.verification import start
from tests.worker.hooked import install

from zrun.core.diagnosis.risks import ResumeRiskError
from zrun.restart.verify import results

__all__ = ["install", "start"]

MOMENTUM = partial(torch.optim.SGD, momentum=0.9)


@pytest.fixture
def begin(start, monkeypatch):
    """Start a script that has the option --resume. Any attempt after the first is an automatic restart by default."""
    monkeypatch.setattr(results, "_KILLED_WITHIN_S", 0)

    def begin(number, *arguments, kinds=(torch.optim.Adam,), has_option=True, **settings):
        attempt = start(number, **{"requested_attempt": 1} | settings)
        monkeypatch.setattr(sys, "argv", ["train.py", *arguments])
        parser = argparse.ArgumentParser()
        parser.add_argument("--resume" if has_option else "--other")
        attempt.option = vars(parser.parse_args()).get("resume")
        parts = [attempt.model] if len(kinds) == 1 else attempt.model
        attempt.optimizers = [kind(part.parameters(), lr=0.001) for kind, part in zip(kinds, parts, strict=True)]
        return attempt

    return begin


def stop_reasons(attempt):
    return [fields["stop_reason"] for _, fields in attempt.events if "stop_reason" in fields]


def load_all(attempt, convert=lambda moment: moment):
    """Load the weights, and the state of the first optimizer."""
    saved = torch.load(attempt.option)
    attempt.model.load_state_dict(saved["model"])
    for state in saved["optimizer"]["state"].values():
        state.update({name: convert(value).float() for name, value in state.items() if value.ndim})
    attempt.optimizers[0].load_state_dict(saved["optimizer"])
    return attempt


def goes_on(attempt):
    resumed_steps, _, risks = attempt.train(4).outcome
    return bool(resumed_steps) and "optimizer-reset" not in risks


# These must still restart


@pytest.mark.parametrize(
    "convert", [torch.clone, torch.Tensor.half, torch.Tensor.bfloat16, lambda moment: moment * 1.01]
)
@pytest.mark.parametrize("kinds", [(torch.optim.Adam,), (torch.optim.Adam, torch.optim.SGD)])
def test_restored_moments_go_on_however_they_were_rounded(begin, convert, kinds):
    begin(1, kinds=kinds).train(5).save_all().train(4)
    second = load_all(begin(2, kinds=kinds), convert)
    assert goes_on(second)
    assert not stop_reasons(second)


def test_an_optimizer_without_state_goes_on(begin):
    first = begin(1, kinds=[torch.optim.SGD]).train(5).save().train(4)
    second = begin(2, kinds=[torch.optim.SGD])
    assert goes_on(second.load(second.option))
    assert not stop_reasons(first) + stop_reasons(second)


@pytest.mark.parametrize(
    ("arguments", "settings"),
    [((), {"has_option": False}), (("--resume", "last.pt"), {}), ((), {"restart_args": ["--resume", "last.pt"]})],
)
def test_a_script_that_resumes_from_weights_by_itself_goes_on(begin, arguments, settings):
    first = begin(1, *arguments, **settings).train(5).save().train(4)
    second = begin(2, *arguments, **settings).load()
    assert goes_on(second)
    assert "optimizer-differs" in second.outcome[2]
    assert not stop_reasons(first) + stop_reasons(second)


@pytest.mark.parametrize(
    "settings",
    [{"restarts_requested": True}, {"requested_attempt": 2}, {"requested_attempt": 2, "is_launch_unasked": True}],
)
def test_a_job_that_asks_for_restarts_a_resume_and_a_requeue_only_warn(begin, settings):
    begin(1).train(5).save().train(4)
    second = begin(2, **settings)
    assert goes_on(second.load(second.option))
    assert "optimizer-differs" in second.outcome[2]
    assert bool(stop_reasons(second)) == ("restarts_requested" not in settings)


def test_a_start_over_goes_on(begin):
    begin(1).train(5).save().train(4)
    assert "optimizer-reset" not in begin(2, has_option=False).train(30).outcome[2]


@pytest.mark.parametrize("steps_after_save", [0, 4])
@pytest.mark.parametrize("is_replaced", [True, False])
def test_a_script_that_resets_its_optimizer_in_each_round_goes_on(begin, steps_after_save, is_replaced):
    first = begin(1)
    for _ in range(3):
        first.train(5).save()
        first.optimizers[0].state.clear()
        if is_replaced:
            first.optimizers = [torch.optim.Adam(first.model.parameters(), lr=0.001)]
    first.train(steps_after_save)
    second = begin(2)
    assert goes_on(second.load(second.option))


# These stop


@pytest.mark.parametrize("steps_after_save", [0, 4])
@pytest.mark.parametrize("kind", [torch.optim.AdamW, torch.optim.Adagrad, torch.optim.Adafactor, MOMENTUM])
def test_weights_alone_end_the_restart_before_its_update(begin, kind, steps_after_save):
    begin(1, kinds=[kind]).train(5).save().train(steps_after_save)
    second = begin(2, kinds=[kind])
    before = second.load(second.option).model[1].weight.clone()
    with pytest.raises(ResumeRiskError, match=r"last\.pt without the optimizer's state"):
        second.train()
    assert second.outcome[2] == ["optimizer-reset"]
    assert torch.equal(before, second.model[1].weight)


def test_a_forgotten_second_optimizer_ends_the_restart(begin):
    kinds = [torch.optim.Adam] * 2
    begin(1, kinds=kinds).train(5).save_all().train(4)
    with pytest.raises(ResumeRiskError, match="without the optimizer's state"):
        load_all(begin(2, kinds=kinds)).train()


def test_the_stop_is_announced_at_the_first_save_and_taken_back_at_a_whole_one(begin):
    first = begin(1).train(5).save().train(4)
    (reason,) = stop_reasons(first)
    assert reason.startswith("--resume would get a save without the optimizer's state")
    assert "--max-restarts" in reason
    reports = [fields for _, fields in first.save_all().train(4).events if "saver" in fields]
    assert "stop_reason" not in reports[-1]
