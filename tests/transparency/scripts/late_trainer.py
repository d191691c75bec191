"""Trains 30 steps with Trainer, which writes no checkpoint, saves the model, and then raises once."""

from pathlib import Path

import torch
from transformers import Trainer, TrainerCallback, TrainingArguments


class Line(torch.nn.Linear):
    def forward(self, x):
        return {"loss": (super().forward(x) - x[:, :1]).square().mean()}


class NoteUpdates(TrainerCallback):
    def on_step_end(self, _args, state, _control, **_):
        with Path("../updates.log").open("a") as file:
            print(state.global_step, file=file)


torch.manual_seed(0)
arguments = TrainingArguments("out", max_steps=30, save_strategy="no", use_cpu=True, report_to=[], disable_tqdm=True)
points = [{"x": point} for point in torch.randn(240, 8)]
trainer = Trainer(Line(8, 1), arguments, train_dataset=points, callbacks=[NoteUpdates()])
trainer.train()
trainer.save_model()
if not Path("../raised-0").exists():
    Path("../raised-0").touch()
    raise KeyError("test_error")
