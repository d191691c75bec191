"""A restored optimizer under a script that has built it with other settings."""

import copy
import json
from unittest.mock import Mock

import pytest
import torch
from torch.optim import lr_scheduler as schedules

from zrun.core.ipc.settings import RankSettings
from zrun.restart.resume.optimizer_settings import Built, OptimizerSettings

ALLOWED = {"allow_changed": ["optimizer"]}
RESTART = {"requested_attempt": 1}


class OwnSchedule:
    def __init__(self, optimizer, rate):
        self.optimizer = optimizer
        self.peak = rate
        self.count = 1

    def step(self):
        self.count += 1
        self.optimizer.param_groups[0]["lr"] = self.peak / self.count

    def state_dict(self):
        return {"peak": self.peak, "count": self.count}

    def load_state_dict(self, state):
        vars(self).update(state)


class Plateau(schedules.ReduceLROnPlateau):
    def step(self):
        super().step(1.0)


SCHEDULES = {
    "constant": lambda optimizer, _: schedules.ConstantLR(optimizer, 1.0),
    "lambda": lambda optimizer, _: schedules.LambdaLR(optimizer, lambda step: min(step / 4, 4 / (step + 1))),
    "step": lambda optimizer, _: schedules.StepLR(optimizer, 3),
    "cosine": lambda optimizer, _: schedules.CosineAnnealingLR(optimizer, 20, eta_min=1e-4),
    "cosine to a tenth": lambda optimizer, rate: schedules.CosineAnnealingLR(optimizer, 20, eta_min=rate / 10),
    "restarts": lambda optimizer, _: schedules.CosineAnnealingWarmRestarts(optimizer, 5, eta_min=1e-4),
    "one cycle": lambda optimizer, rate: schedules.OneCycleLR(optimizer, rate, total_steps=20),
    "cyclic": lambda optimizer, rate: schedules.CyclicLR(optimizer, rate / 4, rate, step_size_up=4),
    "warm-up": lambda optimizer, _: schedules.SequentialLR(
        optimizer,
        [schedules.LinearLR(optimizer, total_iters=4), schedules.CosineAnnealingLR(optimizer, 16, eta_min=1e-4)],
        [4],
    ),
    "plateau": lambda optimizer, _: Plateau(optimizer, patience=1, factor=0.5),
    "own": OwnSchedule,
}


class Attempt:
    """The script builds its optimizer, and the `earlier` attempt's state is restored."""

    def __init__(self, rate, earlier=None, *, schedule="step", decay=0.1, batch=8, **settings):
        groups = [{"params": [torch.zeros(1)]}, {"params": [torch.zeros(1)], "lr": 0.5}]
        self.optimizer = torch.optim.AdamW(groups, lr=rate, weight_decay=decay)
        self.scheduler = SCHEDULES[schedule](self.optimizer, rate)
        self.rank = Mock(rank=0, attempt=2, settings=RankSettings(**{"requested_attempt": 2} | settings))
        self.settings = OptimizerSettings(self.rank)
        self.settings.built = Built.of([self.optimizer], [self.scheduler], lambda: batch)
        if earlier is None:
            self.settings.begin()
            return
        self.optimizer.load_state_dict(copy.deepcopy(earlier.optimizer.state_dict()))
        self.scheduler.load_state_dict(copy.deepcopy(earlier.scheduler.state_dict()))
        self.settings.resume(json.loads(json.dumps(earlier.settings.record)))

    def train(self, steps):
        self.rates = []
        for _ in range(steps):
            self.rates += [float(group["lr"]) for group in self.optimizer.param_groups]
            self.optimizer.step()
            self.scheduler.step()
        return self

    @property
    def outcome(self):
        if self.settings.refused_changes:
            return "refused"
        return "warned" if self.rank.warn.called else "applied" * self.rank.say.called


@pytest.mark.parametrize("schedule", SCHEDULES)
@pytest.mark.parametrize("options", [{}, ALLOWED])
def test_an_unchanged_script_resumes_exactly(schedule, options):
    resumed = Attempt(0.1, Attempt(0.1, schedule=schedule).train(7), schedule=schedule, **options).train(9)
    assert (resumed.outcome, resumed.rates) == ("", Attempt(0.1, schedule=schedule).train(16).rates[14:])


@pytest.mark.parametrize("schedule", SCHEDULES)
@pytest.mark.parametrize("saved_step", [2, 7])
def test_a_schedule_goes_on_as_if_it_had_begun_with_the_new_rate(schedule, saved_step):
    parent = Attempt(0.1, schedule=schedule).train(saved_step)
    branch = Attempt(0.003, parent, schedule=schedule, **ALLOWED).train(3)
    restart = Attempt(0.003, branch, schedule=schedule, **ALLOWED).train(6)
    expected = Attempt(0.003, schedule=schedule).train(saved_step + 9).rates[2 * saved_step :]
    assert branch.rates + restart.rates == pytest.approx(expected)
    assert (branch.outcome, restart.outcome) == ("applied", "")


def test_a_tensor_rate_is_changed_in_place():
    branch = Attempt(torch.tensor(0.01), Attempt(torch.tensor(0.1)).train(4), **ALLOWED)
    assert isinstance(branch.optimizer.param_groups[0]["lr"], torch.Tensor)
    assert branch.scheduler.get_last_lr() == pytest.approx([0.001, 0.05])


@pytest.mark.parametrize(
    ("options", "outcome"),
    [({}, "refused"), ({"batch": 16}, "warned"), (RESTART, "warned"), (ALLOWED | RESTART, "applied")],
)
def test_only_the_users_resume_at_the_same_batch_is_refused(options, outcome):
    resumed = Attempt(0.1, Attempt(0.1).train(4), decay=0.2, **options)
    assert resumed.outcome == outcome
    assert resumed.optimizer.param_groups[1]["weight_decay"] == (0.2 if outcome == "applied" else 0.1)


def test_a_requeue_only_warns(monkeypatch):
    monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
    assert Attempt(0.2, Attempt(0.1).train(4)).outcome == "warned"


def test_settings_that_had_no_effect_can_be_applied_later():
    warned = Attempt(0.2, Attempt(0.1).train(1), batch=16).train(1)
    assert Attempt(0.2, warned, batch=16).outcome == "warned"
    assert Attempt(0.2, warned, batch=16, **ALLOWED).train(1).rates[0] == pytest.approx(0.2)


def test_a_restart_with_a_scaled_rate_leaves_a_state_from_after_the_change_alone():
    branch = Attempt(0.01, Attempt(0.1).train(1), **ALLOWED, **RESTART).train(1)
    shrunk = Attempt(0.005, branch, batch=4, **ALLOWED, **RESTART)
    assert (shrunk.outcome, shrunk.train(1).rates[0]) == ("warned", pytest.approx(0.01))


@pytest.mark.parametrize(
    ("schedule", "rate", "options", "outcome"),
    [
        ("step", 0.2, {}, "warned"),
        ("step", 0.2, ALLOWED, "applied"),
        ("plateau", 0.1, {}, ""),
        ("one cycle", 0.1, {}, ""),
    ],
)
def test_a_state_without_a_record_is_never_refused(schedule, rate, options, outcome):
    parent = Attempt(0.1, schedule=schedule).train(7)
    parent.settings.record = None
    assert Attempt(rate, parent, schedule=schedule, **options).outcome == outcome


@pytest.mark.parametrize("options", [{}, ALLOWED])
def test_a_state_without_a_record_keeps_the_decay_of_a_plateau(options):
    parent = Attempt(0.1, schedule="plateau").train(5)
    parent.settings.record = None
    resumed = Attempt(0.1, parent, schedule="plateau", **options).train(1)
    assert (resumed.outcome, resumed.rates) == ("warned" if options else "", [0.025, 0.125])
    assert resumed.settings.record is None


def resume_plain(optimizer, saved, rate, **settings):
    """Restore the `rate`, and return the settings before their report."""
    rank = Mock(rank=0, attempt=2, settings=RankSettings(requested_attempt=2, **settings))
    resumed = OptimizerSettings(rank)
    resumed.built = Built.of([optimizer], [], lambda: 8)
    optimizer.param_groups[0]["lr"] = rate
    resumed.apply(saved)
    return resumed, rank


RECORD = {"groups": [{"lr": 0.1}], "global_batch": 8}


@pytest.mark.parametrize("options", [{}, ALLOWED])
@pytest.mark.parametrize("loaded_rate", [0.025, 0.05], ids=["same step", "earlier step"])
@pytest.mark.parametrize(("momentum", "default"), [(0.9, 1.0), (0, 0.1)], ids=["with state", "without state"])
def test_a_rate_that_the_script_has_loaded_is_no_new_setting(momentum, default, loaded_rate, options):
    weight = torch.zeros(1)
    weight.grad = torch.ones(1)
    earlier = torch.optim.SGD([weight], lr=loaded_rate, momentum=momentum)
    earlier.step()
    optimizer = torch.optim.SGD([{"params": [weight], "lr": 0.1}], lr=default, momentum=momentum)
    optimizer.load_state_dict(earlier.state_dict())

    resumed, rank = resume_plain(optimizer, RECORD, 0.025, **options)
    resumed.report()
    assert (resumed.refused_changes, optimizer.param_groups[0]["lr"], resumed.record) == ("", 0.025, RECORD)
    assert rank.warn.called == (loaded_rate != 0.025)


def test_the_state_that_adagrad_begins_with_is_no_load():
    optimizer = torch.optim.Adagrad([torch.zeros(1)], lr=0.2)
    resume_plain(optimizer, RECORD, 0.025, **ALLOWED)
    assert optimizer.param_groups[0]["lr"] == pytest.approx(0.05)


def test_a_schedule_that_has_reached_the_new_rate_by_chance_is_refused():
    assert Attempt(0.01, Attempt(0.1).train(4)).outcome == "refused"


@pytest.mark.parametrize("saved", [None, RECORD])
def test_a_rate_that_the_script_sets_after_the_restore_is_not_reported_and_never_scaled(saved):
    optimizer = torch.optim.SGD([torch.zeros(1)], lr=0.01)
    group = optimizer.param_groups[0]
    resumed, rank = resume_plain(optimizer, saved, 0.1)
    group["lr"] = 0.01
    resumed.report()
    assert (resumed.refused_changes, rank.warn.called) == ("", False)
    assert resumed.record["rate_set_by_script"] is True

    group["initial_lr"] = 0.01
    resume_plain(optimizer, resumed.record, 0.005, **ALLOWED)
    assert group["lr"] == 0.005


def test_a_rate_that_a_schedule_may_overwrite_is_still_refused():
    optimizer = torch.optim.SGD([torch.zeros(1)], lr=0.01)
    resumed, _ = resume_plain(optimizer, RECORD, 0.1)
    optimizer.param_groups[0].update(lr=0.01, initial_lr=0.1)
    resumed.report()
    assert resumed.refused_changes == "lr of group 0 was 0.1, not 0.01"
