"""An unedited Trainer script with 1.2 GB of state. The file `kill` kills it once, and `stop` ends its training."""

import os
import signal
from pathlib import Path

import torch
from tests.null_gpu import controls
from tests.null_gpu.scripts.weights import advance, expected
from transformers import Trainer, TrainerCallback, TrainingArguments

controls.compute_on_host("take")  # with these two, zrun samples the weights to verify a resume
controls.compute_on_host("stack")


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(8, 8))
        self.register_buffer("table", torch.zeros(300_000_000))

    def forward(self, features):
        controls.busy(0.5)
        return {"loss": (features @ self.weight).sum()}


class Advance(TrainerCallback):
    def on_optimizer_step(self, args, state, control, **_):
        weight = model.weight.detach()
        weight.copy_(advance(weight.cpu(), state.global_step + 1))

    def on_step_end(self, args, state, control, **_):
        if Path("kill").exists():
            Path("kill").unlink()
            os.kill(os.getpid(), signal.SIGKILL)
        control.should_training_stop = Path("stop").exists()


model = Model()
arguments = TrainingArguments("output", max_steps=2000, save_strategy="no", report_to="none", disable_tqdm=True)
data = [{"features": torch.ones(8)}] * 256
steps = Trainer(model=model, args=arguments, train_dataset=data, callbacks=[Advance()]).train().global_step
print(f"weights: {'right' if model.weight.cpu().eq(expected(steps)).all() else 'wrong'}")
