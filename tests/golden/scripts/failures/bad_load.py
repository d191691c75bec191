"""A Lightning job whose bug also keeps it from loading its newest checkpoint."""

import json
from pathlib import Path

import lightning.pytorch as pl
import torch

STEPS_PER_EPOCH = 4
BUG_AT = 10


class Module(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)

    def training_step(self, batch):
        if self.global_step + 1 == BUG_AT and Path(".broken").exists():
            raise ValueError("a bug")
        return (self.layer(batch) - 1).square().mean()

    def on_load_checkpoint(self, checkpoint):
        if checkpoint["global_step"] == 2 * STEPS_PER_EPOCH and Path(".broken").exists():
            raise KeyError("average")

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), lr=0.05)


torch.manual_seed(0)
module = Module()
saving = pl.callbacks.ModelCheckpoint("out", save_top_k=-1)
trainer = pl.Trainer(max_epochs=3, accelerator="cpu", logger=False, enable_progress_bar=False, callbacks=[saving])
trainer.fit(module, torch.utils.data.DataLoader(torch.rand(STEPS_PER_EPOCH, 4)))
Path("weights.json").write_text(json.dumps(module.layer.weight.flatten().tolist()))
