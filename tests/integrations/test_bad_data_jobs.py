"""Unedited Trainer and Lightning jobs get past bad data. The reference is a plain loop over the batches that remain."""

import json
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from tests.integrations.scripts import bad_data

from zrun.integrations.hf import skipped_steps

SCRIPT = Path(bad_data.__file__)


def reference(skipped, substitute):
    layer = bad_data.make_layer()
    optimizer = bad_data.make_optimizer(layer)
    samples = torch.arange(bad_data.SAMPLES)
    samples[50] = substitute
    for step, batch in enumerate(samples.split(2 * bad_data.BATCH), 1):
        if step not in skipped:
            optimizer.zero_grad()
            bad_data.compute_loss(layer, batch).backward()
            optimizer.step()
    return [layer.weight.item(), layer.bias.item()]


@pytest.mark.extended
@pytest.mark.parametrize(("framework", "substitute"), [("trainer", 51), ("lightning", 48)])
def test_bad_steps_are_skipped_and_a_bad_sample_is_replaced(make_job, framework, substitute):
    job = make_job(f"{SCRIPT} {framework} loss gradient read", nproc=2, every=4)
    assert job.run("--set", "data.on_bad_loss=skip", "--set", "data.max_quarantined=10") == 0, job.story()
    *steps, sample = job.verdict["quarantined"]
    assert steps == ["s000006", "s000010"]
    assert sample.startswith("sample 50 of Rows/64")
    assert len(job.verdict["attempts"]) == 5
    assert job.verdict["resume_risks"] == []
    unreadable = [one for one in job.verdict["incidents"] if one["exception"] == "OSError"]
    read_in_step = {"lightning": 13, "trainer": 12}  # Accelerate reads one batch ahead
    assert [one["step"] for one in unreadable] == [read_in_step[framework]] * 2
    assert json.loads((job.folder / "result.json").read_text()) == pytest.approx(reference({6, 10}, substitute))


@pytest.mark.extended
def test_stop_fails_the_job_and_leaves_the_last_healthy_checkpoint(make_job):
    job = make_job(f"{SCRIPT} trainer gradient", nproc=1, every=4)
    assert job.run("--set", "data.on_bad_loss=stop") == 100, job.story()
    assert len(job.verdict["attempts"]) == 1
    assert "the loss of step 20 is finite, but the update has made weights nan" in job.verdict["reason"]
    assert [path.name for path in job.folder.glob("out/checkpoint-*")] == ["checkpoint-19"]


def test_a_fresh_loss_scaler_accepts_a_skipped_step():
    layer = bad_data.make_layer()
    optimizer = bad_data.make_optimizer(layer)
    scaler = torch.amp.GradScaler("cpu")
    arguments = SimpleNamespace(device="cpu")
    trainer = SimpleNamespace(accelerator=SimpleNamespace(scaler=scaler), optimizer=optimizer, args=arguments)
    trainer.is_deepspeed_enabled = False
    steps = SimpleNamespace(skips=lambda: True, leave_out=lambda _: torch.zeros(()))
    assert skipped_steps.training_step(steps, None, trainer) == 0
    scaler.unscale_(optimizer)
    torch.nn.utils.clip_grad_norm_(layer.parameters(), 1.0)
    scaler.step(optimizer)
    scaler.update()
    assert [layer.weight.item(), layer.bias.item()] == [0, 0]
