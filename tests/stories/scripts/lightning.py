"""An unedited script for Lightning."""

import os

import lightning
import torch
from lightning.pytorch.strategies import DDPStrategy
from torch.utils.data import DataLoader

import witness  # isort: skip - after the libraries, so that standbys preload those


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = witness.network()

    def setup(self, stage):
        witness.sets_up()

    def training_step(self, batch):
        witness.begins(self.global_step + 1, batch["index"])
        return witness.loss(self.net, batch["features"])

    def optimizer_step(self, *args, **kwargs):
        super().optimizer_step(*args, **kwargs)
        witness.completes(self.global_step + 1)

    def validation_step(self, batch):
        witness.evaluates(self.global_step)
        self.log("validation", witness.loss(self.net, batch["features"]), sync_dist=True)

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), lr=0.01)
        return [optimizer], [torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, witness.EPOCHS)]


model = Model()
devices = int(os.environ["LOCAL_WORLD_SIZE"])
trainer = lightning.Trainer(
    max_epochs=witness.EPOCHS,
    strategy=DDPStrategy(bucket_cap_mb=witness.BUCKET_MB),
    devices=devices,
    num_nodes=witness.WORLD // devices,
)
trainer.fit(model, DataLoader(witness.Samples(), witness.BATCH, shuffle=True), DataLoader(witness.Samples(4), 2))
witness.finishes(model.to(trainer.strategy.root_device))  # fit() has moved it to the CPU
