"""A loop's loss is recorded without an edit. The reference is the script's own account of its losses."""

import json
from pathlib import Path

import pytest
from tests.worker.stage import Stage

from zrun.formats.metrics.records import read_records

SCRIPT = Path(__file__).with_name("scripts") / "backward_loops.py"

ENGINES = """
import json, os, sys, torch
os.environ.update(MASTER_ADDR="127.0.0.1", DS_ACCELERATOR="cpu")
torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
model, losses = torch.nn.Linear(4, 1), []
optimizer = torch.optim.Adam(model.parameters())
if sys.argv[1] == "deepspeed":
    import deepspeed
    deepspeed.ops.__compatible_ops__ = {"deepspeed_shm_comm": False}  # use gloo, and compile nothing
    config = {"train_micro_batch_size_per_gpu": 1, "gradient_accumulation_steps": 2, "zero_optimization": {"stage": 1}}
    model = deepspeed.initialize(model=model, optimizer=optimizer, config=config)[0]
    model.optimizer.override_loss_scale(1024.0)
    for _ in range(6):
        losses.append(model(torch.rand(1, 4)).square().mean())
        model.backward(losses[-1])
        model.step()
else:
    from accelerate import Accelerator
    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
    accelerator.scaler = torch.amp.GradScaler("cpu")
    model, optimizer = accelerator.prepare(model, optimizer)
    for _ in range(6):
        with accelerator.accumulate(model):
            losses.append(model(torch.rand(1, 4)).square().mean())
            accelerator.backward(losses[-1])
            optimizer.step()
means = torch.stack(losses).view(3, 2).mean(1).tolist()
json.dump([{"backward_loss": mean} for mean in means], open("expected.json", "w"))
"""


@pytest.fixture
def stage(tmp_path):
    stage = Stage(tmp_path, 1)
    yield stage
    stage.end()


def check_losses(stage, *arguments):
    assert stage.run(*arguments) == 0, stage.story()
    expected = json.loads((stage.folder / "expected.json").read_text())
    recorded = [{} for _ in expected]
    for record in read_records([stage.logs / "rank-0.metrics"]):
        recorded[record.step - 1] |= record.values
    assert recorded == [pytest.approx(values) for values in expected]
    assert stage.notes("warning") == []
    return expected


def test_each_update_has_the_sum_of_its_unscaled_losses_and_only_a_real_nan_is_announced(stage):
    steps = len(check_losses(stage, SCRIPT))
    assert [(note["step"], note["name"]) for note in stage.notes("bad-loss")] == [(steps, "backward_loss")]


SESSION = """
import json, torch
from zrun.worker import Session
model, critic, expected = torch.nn.Linear(4, 1), torch.nn.Linear(4, 1), []
optimizer, second = (torch.optim.SGD(one.parameters(), lr=0.01) for one in (model, critic))

def backward(module, factor=1.0):
    loss = module(torch.rand(3, 4)).square().mean() * factor
    loss.backward()
    return loss.item()

with Session(model=[model, critic], optimizer=[optimizer, second]) as run:
    for step in run.steps(total=9):
        values = {"backward_loss": backward(model, float("nan") if step in (5, 9) else 1.0)}
        if step == 2:  # it only accumulates
            carried = values.pop("backward_loss")
        elif step == 3:
            values["backward_loss"] += carried
        if step not in (2, 5):
            optimizer.step()
        if step != 2:
            optimizer.zero_grad()
        if step == 1:
            run.report(accuracy=0.5, val_loss=2.0)
            values |= {"accuracy": 0.5, "val_loss": 2.0}
        elif step == 4:
            values["backward_loss_2"] = backward(critic)
            second.step()
        elif step == 5:
            optimizer.step()
            values = {"backward_loss": "nan"}
        elif step == 7:
            run.report(train_loss=1.0)
            values = {"train_loss": 1.0}
        expected.append({} if step >= 8 else values)
json.dump(expected, open("expected.json", "w"))
"""


def test_a_session_is_recorded_alike_until_it_reports_a_training_loss_and_is_checked_throughout(stage):
    check_losses(stage, stage.script(SESSION))
    # The script has discarded the NaN of step 5. That of step 9, after the report, has reached the weights.
    assert [(note["step"], note["name"]) for note in stage.notes("bad-loss")] == [(9, "backward_loss")]


@pytest.mark.long
@pytest.mark.parametrize("library", ["accelerate", "deepspeed"])
def test_a_library_that_scales_and_accumulates_gives_the_mean_loss(stage, library):
    pytest.importorskip(library)
    check_losses(stage, stage.script(ENGINES), library)
