"""A Lightning job whose stream has no state, and could be told where to begin. It meets a bug after a checkpoint."""

import itertools

import lightning.pytorch as pl
import torch

SAVES_AT = 4
BUG_AT = 7


class Rows(torch.utils.data.IterableDataset):
    def __init__(self, first):
        self.first = first

    def __iter__(self):
        return (torch.full((4,), float(row)) for row in itertools.count(self.first))


class Module(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)

    def training_step(self, batch):
        if self.global_step + 1 == BUG_AT:
            raise ValueError("a bug")
        return (self.layer(batch) - 1).square().mean()

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), lr=0.05)


saving = pl.callbacks.ModelCheckpoint("out", every_n_train_steps=SAVES_AT)
trainer = pl.Trainer(max_steps=12, accelerator="cpu", logger=False, enable_progress_bar=False, callbacks=[saving])
trainer.fit(Module(), torch.utils.data.DataLoader(Rows(first=0)))
