"""After a resize the learning rate continues from the saved one, and its schedule ends with the training."""

import copy
import json
from itertools import pairwise

import pytest
import torch
from torch.optim import lr_scheduler

from zrun.state.resize.arithmetic import Batching
from zrun.state.resize.resizer import Resizer
from zrun.watch.rank.context import current_rank

SAMPLES = 600


def linear(optimizer, steps, warmup=0):
    def factor(step):
        return step / warmup if step < warmup else max(0, (steps - step) / (steps - warmup))

    return lr_scheduler.LambdaLR(optimizer, factor)


def warm_cosine(optimizer, steps):
    warmup = lr_scheduler.LinearLR(optimizer, 0.1, total_iters=steps // 10)
    decay = lr_scheduler.CosineAnnealingLR(optimizer, steps - steps // 10)
    return lr_scheduler.SequentialLR(optimizer, [warmup, decay], [steps // 10])


SCALED = {
    "linear": linear,
    "fixed warm-up": lambda optimizer, steps: linear(optimizer, steps, 40),
    "cosine": lr_scheduler.CosineAnnealingLR,
    "warm cosine": warm_cosine,
    "one cycle": lambda optimizer, steps: lr_scheduler.OneCycleLR(optimizer, 1.0, steps),
}
FIXED = {
    "root": lambda optimizer, _: lr_scheduler.LambdaLR(optimizer, lambda step: (step + 1) ** -0.5),
    "steps": lambda optimizer, _: lr_scheduler.StepLR(optimizer, 70),
}


@pytest.fixture(autouse=True)
def risks(monkeypatch):
    reported = []
    monkeypatch.setattr(current_rank(), "report_risk", lambda code, what, hint: reported.append(what))
    monkeypatch.setattr(Resizer, "_report", lambda *_: None)
    monkeypatch.setattr("zrun.restart.verify.verification.Verifier.expect_other_steps", lambda _: None)
    return reported


def train(make_scheduler, attempts, base_rate=lambda _: 1.0):
    """Return the rate of each step. An attempt is its ranks, and the number of samples at which it ends."""
    rates = []
    saved = None
    for ranks, samples in attempts:
        optimizer = torch.optim.SGD([torch.zeros(1)], lr=base_rate(ranks), momentum=0.9)
        scheduler = make_scheduler(optimizer, SAMPLES // ranks)
        resizer = Resizer(current_rank())
        resizer.note_schedulers([scheduler])
        if saved:
            optimizer.load_state_dict(saved[0])
            scheduler.load_state_dict(saved[1])
            resizer.load(json.loads(saved[2]), len(rates))
        position = resizer.plan(Batching(ranks, ranks, length=SAMPLES // ranks, order="same"), None)
        resizer.begin([], SAMPLES // ranks)

        for _ in range(position.batches, samples // ranks):
            rates.append(optimizer.param_groups[0]["lr"])
            optimizer.step()
            scheduler.step()
        record = json.dumps(resizer.record(0, samples // ranks))
        saved = copy.deepcopy([optimizer.state_dict(), scheduler.state_dict(), record])
    return rates


def largest_change(rates):
    return max(abs(after - before) for before, after in pairwise(rates))


@pytest.mark.parametrize("name", SCALED)
@pytest.mark.parametrize(("old", "new"), [(2, 3), (3, 1)])
@pytest.mark.parametrize("samples", [40, 180, 424])
def test_a_schedule_neither_jumps_nor_ends_early(name, old, new, samples, risks):
    rates = train(SCALED[name], [(old, samples), (new, 500), (2, SAMPLES)])
    assert largest_change(rates) < 1.2 * largest_change(train(SCALED[name], [(3, SAMPLES)]))
    assert 0 < rates[-1] < min(rates[-2], 0.01)
    assert risks == []

    restarted = train(SCALED[name], [(old, samples), (new, 460), (new, 500), (2, 550), (2, SAMPLES)])
    assert restarted == rates


@pytest.mark.parametrize("name", FIXED)
def test_a_schedule_that_ignores_the_size_goes_on_by_steps(name):
    rates = train(FIXED[name], [(2, 240), (3, SAMPLES)])
    assert rates == train(FIXED[name], [(1, len(rates))])


@pytest.mark.parametrize(("old", "new"), [(2, 3), (3, 1)])
def test_a_final_decay_of_fixed_length_continues(old, new, risks):
    def make_scheduler(optimizer, steps):
        return lr_scheduler.LambdaLR(optimizer, lambda step: min(1, (steps - step) / 40))

    rates = train(make_scheduler, [(old, 570), (new, SAMPLES)])
    assert largest_change([*rates, 0]) < 1.6 / 40
    assert risks == []


def test_a_base_rate_that_is_scaled_by_the_ranks_causes_no_jump():
    attempts = [(2, 30), (3, SAMPLES)]
    assert train(warm_cosine, attempts, lambda ranks: ranks / 2) == pytest.approx(train(warm_cosine, attempts))


def test_a_schedule_without_the_saved_rate_is_reported(risks):
    train(lambda optimizer, steps: lr_scheduler.LambdaLR(optimizer, lambda _: 1 / steps), [(2, 60), (3, 90)])
    assert ["could not fit LambdaLR" in risk for risk in risks] == [True]
