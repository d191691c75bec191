"""Exits with 1 if a Lightning model is still alive after the script has dropped it and its trainer."""

import gc
import sys
import weakref

import lightning
import torch


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)

    def training_step(self, batch, _index):
        return self.layer(batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters())


def fit():
    model = Model()
    trainer = lightning.Trainer(max_epochs=2, logger=False, enable_progress_bar=False, accelerator="cpu")
    trainer.fit(model, torch.utils.data.DataLoader(torch.randn(16, 4), batch_size=4))
    return weakref.ref(model.layer.weight)


weight = fit()
gc.collect()
sys.exit(weight() is not None)
