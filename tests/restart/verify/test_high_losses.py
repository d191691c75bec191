"""A restart ends if it has the saved weights, but a far higher loss. Another order or other random numbers go on."""

import itertools
import random
import shutil
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch
from tests.support.restart.verification import start
from tests.worker.hooked import install
from torch.utils.data import DataLoader, IterableDataset

from zrun.core.diagnosis.risks import ResumeRiskError
from zrun.core.guard import Guard
from zrun.core.hooks.dynamo import wrap_with_observer
from zrun.core.run_dir import RunFolder
from zrun.integrations.logged import LoggedValues
from zrun.restart.verify import high_losses, results
from zrun.watch.rank.metrics import recorder_of

__all__ = ["install", "start"]

GOLDEN = Path(__file__).parents[2] / "golden/losses-1"
SAVE = 60
STEADY = [2.0, 2.1, 1.9, 2.05] * 17
HIGH = [6.0] * 4
_draws = random.Random(0)
SOUND = {
    "another batch": (STEADY, [2.3, 2.4, 2.35]),
    "a spike": (STEADY, [6.0, 6.0, 2.0, 6.0]),
    "a spike that the job has had": ([*STEADY[:SAVE], *HIGH], HIGH),
    "a lower loss": (STEADY, [0.1] * 3),
    "negative": ([loss - 2.5 for loss in STEADY], [-0.2, -0.1, 0.1]),
    "near zero": ([1e-6, 2e-6] * 34, [1e-3, 2e-2, 1e-2]),
    "equal rewards": ([0.0] * 68, [0.05, 0.08, 0.02]),
    "a heavy tail": ([_draws.lognormvariate(0, 1) for _ in STEADY], [12.0, 15.0, 11.0]),
    "tasks in turn": ([0.2, 5.0] * 34, HIGH),
    "a new stage right after the save": (STEADY[:SAVE], HIGH),
    "an overflow": (STEADY, [float("inf")] * 3),
}


@pytest.fixture
def begin(start, monkeypatch):
    """Any attempt after the first is an automatic restart by default, and has the same random numbers."""
    monkeypatch.setattr(results, "_KILLED_WITHIN_S", 0)
    monkeypatch.setattr(high_losses, "_WRITE_EVERY_S", 0)

    def begin(number, seed=0, **settings):
        attempt = start(number, **{"requested_attempt": 1} | settings)
        torch.manual_seed(seed)
        return attempt

    return begin


def train(attempt, losses, batches=None):
    for loss in losses:
        if batches is not None:
            next(batches)
        output = attempt.model(torch.ones(20)).sum()
        (output - output.detach() + loss).backward()
        attempt.optimizers[0].step()
        attempt.optimizers[0].zero_grad()
    return attempt


def interrupt(attempt, losses, save=SAVE, batches=None):
    train(train(attempt, losses[:save], batches).save(), losses[save:], batches)


def risks_of(attempt):
    resumed_steps, are_equal, risks = attempt.outcome
    assert resumed_steps
    assert are_equal == [True]
    return risks


class Stream(IterableDataset):
    def __init__(self, offset=0):
        self.offset = offset

    def __iter__(self):
        return (torch.tensor([self.offset + index]) for index in range(100))


def read(dataset, skipped=0):
    return itertools.islice(DataLoader(dataset), skipped, None)


# These must still restart


@pytest.mark.parametrize("kind", SOUND)
def test_a_sound_restart_goes_on(begin, kind):
    before, after = SOUND[kind]
    interrupt(begin(1), before)
    assert "loss-jumped" not in risks_of(train(begin(2).load(), after))


def test_a_restart_with_an_earlier_task_goes_on(begin):
    interrupt(begin(1), [5.0] * 30 + STEADY, save=90)
    assert "loss-jumped" not in risks_of(train(begin(2).load(), HIGH))


@pytest.mark.parametrize("has_stream", [False, True])
def test_other_random_numbers_may_have_drawn_a_new_task_and_only_warn(begin, has_stream):
    interrupt(begin(1), STEADY, batches=read(Stream()) if has_stream else None)
    risks = risks_of(train(begin(2, seed=1).load(), HIGH, read(Stream(500), SAVE) if has_stream else None))
    assert "loss-differs" in risks
    assert "loss-jumped" not in risks


def test_a_save_after_a_few_steps_shows_too_little(begin):
    interrupt(begin(1), STEADY[:12], save=8)
    assert "loss-jumped" not in risks_of(train(begin(2).load(), HIGH))


@pytest.mark.parametrize("dataset", [range(100), Stream()], ids=["indices", "stream"])
def test_a_loader_that_begins_again_goes_on(begin, dataset):
    interrupt(begin(1), STEADY, batches=read(dataset))
    assert "loss-jumped" not in risks_of(train(begin(2).load(), HIGH, read(dataset)))


def test_a_start_over_and_other_weights_go_on(begin):
    interrupt(begin(1), STEADY)
    assert "loss-jumped" not in train(begin(2), HIGH).outcome[2]
    assert "weights-differ" in train(begin(3).load(without="1."), HIGH).outcome[2]


@pytest.mark.parametrize(
    "settings",
    [{"restarts_requested": True}, {"requested_attempt": 2}, {"requested_attempt": 2, "is_launch_unasked": True}],
)
def test_a_job_that_asks_for_restarts_a_resume_and_a_requeue_only_warn(begin, settings):
    interrupt(begin(1), STEADY)
    assert risks_of(train(begin(2, **settings).load(), HIGH)) == ["loss-differs"]


# These stop


@pytest.mark.parametrize("shift", [0.0, -10.0])
@pytest.mark.parametrize("repeated", [1, 8])
def test_three_far_higher_losses_end_the_restart(begin, shift, repeated):
    interrupt(begin(1), [loss + shift for loss in STEADY[: SAVE + repeated]])
    second = train(begin(2).load(), [6.0 + shift] * 2)
    with pytest.raises(ResumeRiskError, match=f"steps 61 to 63 had losses of at least {6 + shift:g}, where"):
        train(second, [6.0 + shift])
    assert "loss-jumped" in risks_of(second)


@pytest.mark.parametrize(("old", "new"), [(range(100), range(100)), (Stream(), Stream(500))], ids=["indices", "stream"])
def test_other_content_at_the_same_position_ends_the_restart(begin, old, new):
    interrupt(begin(1), STEADY, batches=read(old))
    with pytest.raises(ResumeRiskError, match="had losses of at least 6,"):
        train(begin(2).load(), HIGH, read(new, SAVE))


def test_the_same_indices_end_the_restart_despite_other_random_numbers(begin):
    interrupt(begin(1), STEADY, batches=read(range(100)))
    with pytest.raises(ResumeRiskError, match="had losses of at least 6,"):
        train(begin(2, seed=1).load(), HIGH, read(range(100), SAVE))


def test_a_shorter_step_with_gradient_accumulation_is_no_outlier(begin):
    rank, patches, losses = begin(1).rank, Mock(guard=Guard("the losses", print)), []
    recorder_of(rank).loss_listeners.append(lambda *entry: losses.append(entry))
    values = LoggedValues(patches, rank)
    values.watch_steps("training_step", lambda call: call.step, is_partial=lambda call: call.remaining > 0)
    _, observer = patches.observe.call_args.args
    training_step = wrap_with_observer(lambda call: call.loss, observer, guard=values.observers.guard)

    for step, batches in enumerate([4, 1, 4]):
        for remaining in reversed(range(batches)):
            training_step(SimpleNamespace(step=step, remaining=remaining, loss=torch.tensor(2 / batches)))
    assert losses == [(1, 2.0), (2, 2.0), (3, 2.0)]


def test_the_losses_before_an_earlier_restart_count(begin):
    interrupt(begin(1), STEADY)
    interrupt(begin(2).load(), STEADY[:6], save=4)
    with pytest.raises(ResumeRiskError, match="steps 65 to 67"):
        train(begin(4).load(), HIGH)


def test_a_stored_record_ends_the_restart(begin, tmp_path):
    interrupt(begin(1), [9.0] * 68)
    second = begin(2)
    shutil.copytree(GOLDEN, RunFolder(tmp_path / "run").step_records(1), dirs_exist_ok=True)
    with pytest.raises(ResumeRiskError, match=r"where the job had at most 2\.1"):
        train(second.load(), HIGH)
