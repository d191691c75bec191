"""A real Trainer that has finished: its last checkpoint is reported, and a restart takes no further step."""

import json

import pytest

TRAIN = """
import json, os, torch
from transformers import EarlyStoppingCallback, Trainer, TrainingArguments

class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.line = torch.nn.Linear(4, 1)

    def forward(self, x, labels):
        return {"loss": torch.nn.functional.mse_loss(self.line(x), labels)}

def train(name, resume=None, callbacks=None, **options):
    torch.manual_seed(0)
    rows, model = [{"x": x, "labels": x.sum(0, keepdim=True)} for x in torch.randn(80, 4)], Model()
    options = {"max_steps": 6, "save_steps": 3, "learning_rate": 0.1, "lr_scheduler_type": "constant"} | options
    args = TrainingArguments(name, use_cpu=True, report_to=[], disable_tqdm=True, **options)
    trainer = Trainer(model, args, train_dataset=rows, eval_dataset=rows[:8], callbacks=callbacks)
    trainer.train(resume)
    results[name] = [trainer.state.global_step, trainer.state.num_train_epochs, model.line.weight.tolist()]
    return trainer

results = {}
"""
SEVERAL = """
again = os.environ["ZRUN_ATTEMPT"] == "2"
train("bare")
train("named", "named/checkpoint-6" if again else None)
train("newest", again or None, learning_rate=0.2 if again else 0.1)  # another rate turns the automatic resume off
train("longer", max_steps=8 if again else 6)
train(
    "early", callbacks=[EarlyStoppingCallback(1)], max_steps=30, eval_strategy="steps", eval_steps=3,
    metric_for_best_model="loss", greater_is_better=True, load_best_model_at_end=True,
)
json.dump(results, open(f"results.{1 + again}", "w"))
"""


@pytest.mark.extended
@pytest.mark.long
def test_a_restart_leaves_the_step_and_the_weights_as_they_were(make_stage):
    for attempt in (1, 2):
        stage = make_stage(attempt=attempt)
        assert stage.launch(stage.script(TRAIN + SEVERAL)).wait(250) == 0, stage.story()
        assert stage.notes("warning") == []
    first, second = (json.loads((stage.folder / f"results.{attempt}").read_text()) for attempt in (1, 2))
    assert (first.pop("longer")[0], second.pop("longer")[0]) == (6, 8)
    assert [step for step, *_ in first.values()] == [6, 6, 6, 6]
    assert second == first


@pytest.mark.extended
@pytest.mark.long
def test_a_checkpoint_is_named_by_its_folder_although_the_model_is_saved_beside_it(make_stage):
    stage = make_stage()
    assert stage.launch(stage.script(TRAIN + "train('out').save_model()")).wait(250) == 0, stage.story()
    announced = [(note["step"], note["path"]) for note in stage.notes("script-saved")]
    assert announced == [(step, str(stage.folder / f"out/checkpoint-{step}")) for step in (3, 6)]
