"""A Session tells a NaN that a loss scaler or the script has discarded from one that has harmed the training."""

import pytest
import torch.distributed as dist
from tests.support.state.scripts import Run

from zrun.state.session.loop import Loop

SCRIPT = """
def report(run, **values):
    run._loop._publish_metrics(run.step, values)  # without an agent, `run.report` drops them

def main():
    model, optimizer, loader = build()
    scaler = torch.amp.GradScaler("cpu")
    {setup}
    run = Session(model=model, optimizer=optimizer, data=loader, scaler=scaler)
    for epoch in run.epochs(3):
        total = 0.0
        for batch in run.batches():
            fault(run)
            loss = model(batch * torch.inf if run.step in {overflows} else batch).square().mean()
            if {uses_scaler} or loss.isfinite():
                scaler.scale(loss).backward()
                scaler.step(optimizer)
                scaler.update()
                optimizer.zero_grad()
            total += loss.item()
            {step}
        {epoch}
    seen.append(run._loop._metrics.finite_loss())
main()
"""
MEAN = "report(run, train_loss=total)"
BATCH_NORM = "model.insert(1, nn.BatchNorm1d(4))"


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.setattr(Loop, "_sees_updates", lambda _: False)  # `Run` installs no hooks on the optimizer
    yield Run(tmp_path)
    if dist.is_initialized():
        dist.destroy_process_group()


def script(overflows, *, uses_scaler=True, setup="", step="", epoch=""):
    return SCRIPT.format(overflows=list(overflows), uses_scaler=uses_scaler, setup=setup, step=step, epoch=epoch)


def bad_losses(run):
    return [(note["step"], note["name"]) for note in run.notes if note["kind"] == "bad-loss"]


def recoveries(run):
    return [note["step"] for note in run.notes if note["kind"] == "loss-course" and note["finite"]]


@pytest.mark.parametrize("uses_scaler", [True, False])
def test_a_training_that_skips_every_update_stays_not_finite_between_its_reports(run, uses_scaler):
    reporting = "if run.step in (2, 15): report(run, loss=loss.item())"
    run.attempt(script(range(12, 31), uses_scaler=uses_scaler, step=reporting), strict=False)
    assert bad_losses(run)[0] == (15, "loss")
    assert recoveries(run) == []
    assert run.seen == [False]


@pytest.mark.parametrize("uses_scaler", [True, False])
@pytest.mark.parametrize("place", ["step", "epoch"])
def test_a_mean_that_includes_a_skipped_step_is_no_divergence(run, uses_scaler, place):
    reporting = {"step": f"if run.step % 2 == 0: {MEAN}"} if place == "step" else {"epoch": MEAN}
    warnings = run.attempt(script([13, 23], uses_scaler=uses_scaler, **reporting), strict=False)
    assert bad_losses(run) == []
    assert run.seen == [True]
    assert sum("train_loss was reported as nan" in warning for warning in warnings) == 1


def test_a_mean_counts_if_the_validation_loss_is_not_finite_either(run):
    run.attempt(script([23], epoch="report(run, train_loss=total, val_loss=total)"), strict=False)
    assert bad_losses(run) == [(30, "train_loss")]
    assert run.seen == [False]


def test_a_validation_loss_counts_if_batch_norm_has_kept_a_nan(run):
    validation = "report(run, loss=model.eval()(loader.dataset).mean().item()); model.train()"
    run.attempt(script([23], uses_scaler=False, setup=BATCH_NORM, epoch=validation), strict=False)
    assert bad_losses(run) == [(30, "loss")]
    assert run.seen == [False]


@pytest.mark.parametrize(
    ("setup", "step"),
    [(BATCH_NORM, ""), ("model.register_buffer('mean', torch.zeros(()))", "model.mean = model.mean + loss.detach()")],
    ids=["in place", "assigned"],
)
def test_a_skipped_step_that_leaves_a_nan_in_a_buffer_is_announced(run, setup, step):
    run.attempt(script([13], setup=setup, step=step), strict=False)
    assert bad_losses(run) == [(13, "backward_loss")]


def test_a_nan_in_a_restored_buffer_is_no_placeholder(run):
    run.attempt(script([13, 23], setup=BATCH_NORM), save=15, strict=False)
    run.attempt(script([13, 23], setup=BATCH_NORM), strict=False)
    assert bad_losses(run) == [(23, "backward_loss")]


@pytest.mark.parametrize(
    ("value", "step"),
    [("torch.nan", ""), ("-torch.inf", ""), ("0.0", "model.held.fill_(torch.inf)")],
)
def test_a_placeholder_or_an_infinity_in_a_buffer_is_no_damage(run, value, step):
    setup = f"model.register_buffer('held', torch.tensor([1.0, {value}]))"
    run.attempt(script([13], setup=setup, step=step), strict=False)
    assert bad_losses(run) == []
    assert run.seen == [True]
