"""An ordinary Trainer script on a Parquet stream, for stream_resume.py: stream_job.py STEP...

It saves after each STEP, and is killed in the step that follows. With --resume, it takes one step from its checkpoint.
"""

import os
import sys
import time
import zlib
from pathlib import Path
from typing import Any

import datasets
import torch
from transformers import Trainer, TrainerCallback, TrainingArguments

BATCH = 500
STANDBY_S = 30
"""A real job has run for long enough to have its standby ready."""

resumes = "--resume" in sys.argv
last_steps = [int(word) for word in sys.argv[1:] if word.isdigit()]


def tokenize(row: dict[str, str]) -> dict[str, list[int]]:
    return {"ids": [zlib.crc32(word.encode()) % 1000 for word in row["text"].split()]}


class Model(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embedding = torch.nn.EmbeddingBag(1000, 8)

    def forward(self, ids: torch.Tensor) -> dict[str, torch.Tensor]:
        return {"loss": self.embedding(ids).square().mean()}


class Faults(TrainerCallback):
    def on_step_end(self, _args: Any, state: Any, control: Any, **_: Any) -> None:
        control.should_save = state.global_step in last_steps
        previous = state.global_step - 1
        if previous not in last_steps:
            return
        if Path(f"killed-{previous}").exists():
            Path(f"continued-{previous}").write_text(str(time.time()))
            return
        time.sleep(max(0.0, began_at + STANDBY_S - time.monotonic()))
        Path(f"killed-{previous}").write_text(str(time.time()))
        os.kill(os.getpid(), 9)


began_at = time.monotonic()
stream = datasets.IterableDataset.from_parquet("rows-*.parquet").map(tokenize, remove_columns="text")
arguments = TrainingArguments(
    "out",
    max_steps=max(last_steps) + 1,
    per_device_train_batch_size=BATCH,
    save_strategy="no",
    use_cpu=True,
    report_to=[],
    disable_tqdm=True,
)
Trainer(Model(), arguments, train_dataset=stream, callbacks=[Faults()]).train(resumes or None)
