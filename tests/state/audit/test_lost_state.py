"""A Session's restart ends if it would lose a module, an average, an optimizer or a scheduler, and only then."""

import pytest
from tests.support.state.scripts import loop
from tests.support.state.variables import AVERAGES, CLONES, COPY, FOLLOW, METER, process_group, run

from zrun.core.diagnosis.risks import ResumeRiskError
from zrun.restart.verify import results

__all__ = ["process_group", "run"]

AUTOMATIC = {"strict": False, "requested_attempt": 1}
SCHEDULERS = "from torch.optim.lr_scheduler import ConstantLR, LambdaLR, LinearLR, SequentialLR, StepLR\n"
REFRESH = "other.load_state_dict(model.state_dict())"


@pytest.fixture(autouse=True)
def no_coordinator(monkeypatch):
    monkeypatch.setattr(results, "_KILLED_WITHIN_S", 0)


def stop_reasons(run):
    return [note.get("stop_reason", "") for note in run.notes if "saver" in note]


def scheduled(scheduler, step="schedule.step()", epoch=""):
    return loop(f"{SCHEDULERS}schedule = {scheduler}", step, epoch)


HARMLESS = {
    "running loss": loop("running = torch.zeros(())", "running = 0.9 * running + model(batch).mean().detach()"),
    "running loss that is compared": loop(
        "running = torch.zeros(())", "running = 0.9 * running + batch.mean()\nif running > 9: print(running)"
    ),
    "meter": loop(METER, "meter.add(batch.sum())"),
    "metric module": loop(
        "metric = nn.Module()\nmetric.register_buffer('counts', torch.zeros(4, 4))", "metric.counts += batch"
    ),
    "new copy": loop("", "other = copy.deepcopy(model)"),
    "copy of each step": loop("other = copy.deepcopy(model)", REFRESH),
    "copy of each epoch": loop("other = copy.deepcopy(model)", "", REFRESH),
    "copy between two scans": loop("other = copy.deepcopy(model)", f"if run.step in (13, 22): {REFRESH}"),
    "copy in 16 bits": loop("other = copy.deepcopy(model).bfloat16()", f"if run.step % 11 == 0: {REFRESH}"),
    "copy in a dict": loop(
        f"other = {CLONES}", "if run.step % 11 == 0:\n    for key in other: other[key].copy_(model.state_dict()[key])"
    ),
    "copy of a saved average": loop(
        f"{COPY}\nother = copy.deepcopy(model)",
        f"{FOLLOW}\nif run.step % 11 == 0: other.load_state_dict(ema.state_dict())",
        extras="ema=ema",
    ),
    "average that is gone": loop(COPY, f"if run.step == 20: ema = None\nif ema:\n    {FOLLOW}"),
    "average that begins later": loop("ema = None", f"if run.step == 26: {COPY}\nif ema:\n    {FOLLOW}"),
    "warm-up": scheduled("LambdaLR(optimizer, lambda step: min(1, (step + 1) / 5))"),
    "constant rate": scheduled("LambdaLR(optimizer, lambda step: 1)"),
    "constant warm-up that has not ended": scheduled("ConstantLR(optimizer, 0.1, total_iters=28)"),
    "constant factor of 1": scheduled("ConstantLR(optimizer, 1.0)"),
    "warm-up of the first epoch": scheduled("LinearLR(optimizer, 0.1, total_iters=5)", "if not epoch: schedule.step()"),
    "warm-up that is built in the first epoch": scheduled(
        "None", "if schedule: schedule.step()", "schedule = None if epoch else LinearLR(optimizer, 0.1, total_iters=9)"
    ),
    "latest gradients": loop(
        "gradients = {}",
        "(model(batch) - 3).square().mean().backward()\n"
        "for name, weight in model.named_parameters(): gradients[name] = weight.grad.clone()\n"
        "optimizer.zero_grad()",
    ),
    "warm-up that ends": scheduled("LinearLR(optimizer, 0.1, total_iters=5)", "if run.step <= 5: schedule.step()"),
    "warm-up before a saved schedule": loop(
        f"{SCHEDULERS}warm = LinearLR(optimizer, 0.1, total_iters=5)\ndecay = StepLR(optimizer, 3)",
        "(warm if run.step <= 5 else decay).step()",
        extras="scheduler=decay",
    ),
    "optimizer without state": loop("other = torch.optim.SGD(model.parameters())", "other.step()"),
    "optimizer that is gone": loop(
        "other = torch.optim.Adam(model.parameters())",
        "if run.step == 9: other = None\nif other:\n    learn(model, other, batch)",
    ),
}


@pytest.mark.parametrize("kind", HARMLESS)
def test_a_restart_that_loses_nothing_of_the_training_goes_on(run, kind):
    run.attempt(HARMLESS[kind], save=25, crash=27, **AUTOMATIC)
    assert not any(stop_reasons(run)[-1:])
    found = run.attempt(HARMLESS[kind], **AUTOMATIC)
    assert [note["resumed_step"] for note in run.notes if "resumed_step" in note] == [25]
    assert not [text for text in found if "would lose" in text or "was disabled" in text]


LOST = {
    **{f"average: {kind}": ("ema", loop(*lines)) for kind, lines in AVERAGES.items() if kind != "buffers"},
    "module": (
        "head",
        loop("head = nn.Linear(4, 3)", "head.weight.data -= 0.1 * batch[:3]"),
    ),
    "optimizer": ("other", loop("other = torch.optim.Adam(model.parameters())", "learn(model, other, batch)")),
    "scheduler": ("schedule", scheduled("StepLR(optimizer, 4)")),
    "scheduler before its first decay": ("schedule", scheduled("StepLR(optimizer, 28)")),
    "function that has lowered the rate": ("schedule", scheduled("LambdaLR(optimizer, lambda step: 0.9**step)")),
    "scheduler of epochs": ("schedule", scheduled("StepLR(optimizer, 1)", "", "if epoch: schedule.step()")),
    "warm-up and decay": (
        "schedule",
        scheduled("SequentialLR(optimizer, [LinearLR(optimizer, 0.1), StepLR(optimizer, 3)], [5])"),
    ),
}


@pytest.mark.parametrize("kind", LOST)
def test_a_restart_that_would_lose_it_is_announced_and_ended(run, kind):
    name, script = LOST[kind]
    run.attempt(script, save=25, crash=27, **AUTOMATIC)
    assert stop_reasons(run)[-1] == f"a restart would lose {name}"
    with pytest.raises(ResumeRiskError, match=f"from step 25 would lose {name}, which"):
        run.attempt(script, **AUTOMATIC, restarts_requested=True)


@pytest.mark.parametrize("kind", ["average: object", "module", "optimizer", "scheduler", "warm-up and decay"])
@pytest.mark.parametrize("is_exempt_at_first", [True, False])
def test_each_can_be_exempted(run, kind, is_exempt_at_first):
    name, script = LOST[kind]
    run.attempt(script, save=25, crash=27, **AUTOMATIC, transient=[name] if is_exempt_at_first else [])
    assert any(stop_reasons(run)) != is_exempt_at_first
    run.attempt(script, **AUTOMATIC, transient=[name])
    assert not any(stop_reasons(run))


def test_a_repeated_warm_up_survives_a_second_fault(run):
    run.attempt(HARMLESS["warm-up"], save=15, crash=17, **AUTOMATIC)
    run.attempt(HARMLESS["warm-up"], save=25, crash=27, **AUTOMATIC)
    run.attempt(HARMLESS["warm-up"], **AUTOMATIC)
    assert [note["resumed_step"] for note in run.notes if "resumed_step" in note] == [25]


MULTIPLYING = {
    "linear": scheduled("LinearLR(optimizer, 0.01, total_iters=5)"),
    "unfinished": scheduled("LinearLR(optimizer, 0.01, total_iters=28)"),
    "constant": scheduled("ConstantLR(optimizer, 0.1, total_iters=5)"),
    "nested": scheduled("SequentialLR(optimizer, [LinearLR(optimizer, 0.1, 1, 28), StepLR(optimizer, 3)], [28])"),
    "of epochs": scheduled("LinearLR(optimizer, 0.1, total_iters=2)", "", "if epoch: schedule.step()"),
}


@pytest.mark.parametrize("kind", MULTIPLYING)
def test_a_warm_up_that_would_multiply_the_restored_rate_ends_the_restart(run, kind):
    run.attempt(MULTIPLYING[kind], save=25, crash=27, **AUTOMATIC)
    with pytest.raises(ResumeRiskError, match="from step 25 would lose schedule, which"):
        run.attempt(MULTIPLYING[kind], **AUTOMATIC)


@pytest.mark.parametrize(
    "settings", [{"transient": ["schedule"]}, {"transient": ["LinearLR"]}, {"requested_attempt": 2}]
)
def test_such_a_warm_up_goes_on_if_it_is_exempt_or_the_user_resumes(run, settings):
    run.attempt(MULTIPLYING["linear"], save=25, crash=27, **AUTOMATIC)
    run.attempt(MULTIPLYING["linear"], **AUTOMATIC | settings)
    assert [note["resumed_step"] for note in run.notes if "resumed_step" in note] == [25]


def test_a_scheduler_can_be_exempted_by_its_class(run):
    _, script = LOST["scheduler"]
    assert run.attempt(script, save=25, transient=["StepLR"]) == []
    run.attempt(script, **AUTOMATIC, transient=["StepLR"])


def test_only_a_resume_that_the_user_asks_for_goes_on(run):
    script = loop(COPY, FOLLOW)
    run.attempt(script, save=15)
    with pytest.raises(ResumeRiskError, match="would lose ema"):
        run.attempt(script, requested_attempt=2, is_launch_unasked=True)
    assert "ema changes during training" in run.attempt(script, requested_attempt=3)[0]


def test_a_start_over_goes_on(run):
    script = loop(COPY, FOLLOW)
    run.attempt(script, crash=15, save_initial=True, **AUTOMATIC)
    run.attempt(script, **AUTOMATIC)
    assert [note["resumed_step"] for note in run.notes if "resumed_step" in note] == [0]
