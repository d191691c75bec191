"""`cleans_up.py HOW`: saves in its `finally` block, after an `error` in a plain loop or after `ctrl-c` in Trainer."""

import sys
import time
from pathlib import Path

import torch

torch.manual_seed(0)
DATA = torch.randn(64, 4)


class Model(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}


def fail(model):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for x in DATA[:3]:
        model(x)["loss"].backward()
        optimizer.step()
        optimizer.zero_grad()
    raise ValueError("bad batch")


def train_until_ctrl_c(model):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Pace(TrainerCallback):
        def on_step_end(self, _args, state, _control, **_):
            time.sleep(0.05)
            if state.global_step == 5:
                Path("../training").touch()

    # Only the first three steps learn, so that the weights do not depend on when Ctrl-C arrives.
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: float(step < 3))
    options = {"use_cpu": True, "report_to": [], "disable_tqdm": True, "logging_strategy": "no"}
    arguments = TrainingArguments("../out", max_steps=5000, ddp_find_unused_parameters=False, **options)
    rows = [{"x": x} for x in DATA]
    Trainer(model, arguments, train_dataset=rows, optimizers=(optimizer, scheduler), callbacks=[Pace()]).train()


network = Model(4, 1)
try:
    {"error": fail, "ctrl-c": train_until_ctrl_c}[sys.argv[1]](network)
except KeyboardInterrupt:
    print("interrupted")
finally:
    time.sleep(2)  # as for closing a logger
    torch.save(network.state_dict(), "rescued.pt")
