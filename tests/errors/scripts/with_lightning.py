"""Lightning."""

import lightning
import task
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(task.WIDTH, 1)

    def configure_optimizers(self):
        task.reach("setup")
        return torch.optim.AdamW(self.parameters())

    def training_step(self, batch, batch_index):
        task.reach_step(self.current_epoch, batch_index + 1, batch["labels"])
        return self.layer(batch["points"]).square().mean()

    def validation_step(self, batch):
        task.reach("evaluation", self.current_epoch, batch["labels"])
        self.log("loss", self.layer(batch["points"]).square().mean(), sync_dist=True)


class Checkpoint(ModelCheckpoint):
    def _save_checkpoint(self, trainer, filepath):
        task.reach("save", trainer.current_epoch)
        super()._save_checkpoint(trainer, filepath)


lightning.seed_everything(0)
trainer = lightning.Trainer(
    accelerator="cpu",
    devices=task.RANKS,
    max_epochs=task.EPOCHS,
    callbacks=[Checkpoint("output")],
    num_sanity_val_steps=0,
    logger=False,
    enable_progress_bar=False,
    enable_model_summary=False,
)
training_loader = DataLoader(task.training_set(), batch_size=task.BATCH, shuffle=True)
trainer.fit(Model(), training_loader, DataLoader(task.evaluation_set(), batch_size=task.BATCH))
task.reach("afterwards")
