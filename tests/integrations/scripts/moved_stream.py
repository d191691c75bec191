"""A Lightning script whose stream skips the trained rows itself: moved_stream.py checkpoint|trainer.

The argument says where it gets the step, which it keeps in no attribute. The last rank is killed twice.
"""

import os
import sys
from itertools import count
from pathlib import Path

import lightning
import torch
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

KILLS = (27, 47)
checkpoint = max(Path().glob("checkpoints/*.ckpt"), key=os.path.getmtime, default=None)
saved_step = torch.load(checkpoint)["global_step"] if checkpoint else 0


class Rows(IterableDataset):
    def __iter__(self):
        start = saved_step if sys.argv[1] == "checkpoint" else trainer.global_step
        worker = get_worker_info()
        for row in count(start + worker.id, worker.num_workers):
            yield torch.tensor([float(row)])


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)

    def training_step(self, batch):
        print(f"step {self.global_step} row {int(batch)}", flush=True)
        if self.global_rank == 1 and self.global_step in KILLS[int(os.environ["ZRUN_ATTEMPT"]) - 1 :]:
            os.kill(os.getpid(), 9)
        return self.layer(batch / 100).square().mean()

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters())


saves = lightning.pytorch.callbacks.ModelCheckpoint(every_n_train_steps=20)
trainer = lightning.Trainer(
    accelerator="cpu", devices=2, max_steps=55, logger=False, enable_progress_bar=False, callbacks=[saves]
)
# The workers read the variables that they inherit.
trainer.fit(Model(), DataLoader(Rows(), num_workers=2, multiprocessing_context="fork"), ckpt_path=checkpoint)
