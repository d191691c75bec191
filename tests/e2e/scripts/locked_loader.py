"""An unedited Trainer script. With the argument `deadlock`, the loader worker of rank 1 deadlocks once."""

import os
import sys
import threading
import time
from pathlib import Path

import torch
from transformers import Trainer, TrainingArguments, set_seed


class Net(torch.nn.Linear):
    def forward(self, x, labels):
        time.sleep(0.05)
        return {"loss": (super().forward(x).squeeze(-1) - labels).square().mean()}


class Rows(torch.utils.data.Dataset):
    def __len__(self):
        return 200

    def __getitem__(self, index):
        has_saved = Path("out/checkpoint-40").exists()
        if "deadlock" in sys.argv and os.environ["RANK"] == "1" and has_saved and not Path("deadlocked").exists():
            Path("deadlocked").touch()
            lock = threading.Lock()
            with lock:
                lock.acquire()  # STUCK
        return {"x": torch.full((8,), index / 200), "labels": torch.tensor(index / 200)}


if __name__ == "__main__":
    set_seed(0)
    arguments = TrainingArguments(
        "out" if "deadlock" in sys.argv else "reference",
        use_cpu=True,
        ddp_backend="gloo",
        max_steps=70,
        save_steps=20,
        learning_rate=0.01,
        per_device_train_batch_size=1,
        dataloader_num_workers=1,
        disable_tqdm=True,
    )
    model = Net(8, 1)
    Trainer(model, arguments, train_dataset=Rows()).train()
    print("result", model.weight.tolist())
