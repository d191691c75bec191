"""The script that many_trainings.py measures: `many_trainings_job.py COUNT RESULT`.

Like a test suite, it builds and trains many tiny Trainers, each in a folder of its own. Every second one saves.
"""

import json
import sys
import tempfile
import time
from pathlib import Path

import torch
from transformers import Trainer, TrainingArguments

ROWS = 64
EPOCHS = 3
SAVE_STEPS = 10


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)

    def forward(self, x, y):
        return {"loss": torch.nn.functional.mse_loss(self.layer(x), y)}


def train(*, saves):
    data = [{"x": torch.rand(4), "y": torch.rand(1)} for _ in range(ROWS)]
    with tempfile.TemporaryDirectory(dir=".") as output:
        arguments = TrainingArguments(
            output,
            num_train_epochs=EPOCHS,
            save_strategy="steps" if saves else "no",
            save_steps=SAVE_STEPS,
            use_cpu=True,
            disable_tqdm=True,
        )
        Trainer(Model(), arguments, train_dataset=data).train()


def main():
    torch.set_num_threads(1)
    seconds = []
    for number in range(int(sys.argv[1])):
        began = time.perf_counter()
        train(saves=number % 2 == 1)
        seconds.append(time.perf_counter() - began)
    Path(sys.argv[2]).write_text(json.dumps(seconds))


if __name__ == "__main__":
    main()
