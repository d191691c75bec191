"""A Trainer script that knows nothing of zrun. Files on the volume let a test slow it down, hold it or break it."""

import hashlib
import os
import time
from pathlib import Path

import torch
from transformers import Trainer, TrainerCallback, TrainingArguments

VOLUME = Path(os.environ.get("VOLUME", "/checkpoints"))


class Net(torch.nn.Linear):
    def forward(self, x, labels):
        return {"loss": (super().forward(x).squeeze(-1) - labels).square().mean()}


class Record(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        if state.is_world_process_zero:
            print("step", state.global_step, flush=True)
        if (VOLUME / "broken").exists():
            raise ValueError("the evaluation set is empty")
        while (VOLUME / "hold").exists():
            time.sleep(0.1)


def collate(rows):
    if not (VOLUME / "hurry").exists():
        time.sleep(0.25)
    return torch.utils.data.default_collate(rows)


torch.manual_seed(0)
rows = [{"x": x, "labels": x[0]} for x in torch.randn(400, 8)]
model = Net(8, 1)
arguments = TrainingArguments(
    str(VOLUME / "out"), use_cpu=True, ddp_backend="gloo", max_steps=600, save_steps=20, disable_tqdm=True
)
Trainer(model, arguments, train_dataset=rows, data_collator=collate, callbacks=[Record()]).train()
print("weights", hashlib.sha256(model.weight.detach().numpy().tobytes()).hexdigest(), flush=True)
