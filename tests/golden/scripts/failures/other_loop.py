"""A Trainer whose loop ignores its checkpoint, so that zrun's state cannot be restored into it."""

import json
from pathlib import Path

import torch
from transformers import Trainer, TrainerCallback, TrainingArguments

BUG_AT = 10


class Model(torch.nn.Linear):
    def forward(self, inputs):
        return {"loss": (super().forward(inputs) - 1).square().mean()}


class Bug(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        if state.global_step == BUG_AT and Path(".broken").exists():
            raise ValueError("a bug")


class Forgetful(Trainer):
    def _inner_training_loop(self, *args, **kwargs):
        return super()._inner_training_loop(*args, **kwargs | {"resume_from_checkpoint": None})


torch.manual_seed(0)
model = Model(4, 1)
data = [{"inputs": row} for row in torch.rand(32, 4)]
args = TrainingArguments("out", max_steps=12, learning_rate=0.05, save_strategy="no", use_cpu=True, report_to="none")
Forgetful(model, args, train_dataset=data, callbacks=[Bug()]).train()
Path("weights.json").write_text(json.dumps(model.weight.flatten().tolist()))
