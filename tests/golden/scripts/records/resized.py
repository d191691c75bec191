"""A Lightning job with FSDP1 on a GPU. It is killed, continues with a larger batch, and then meets a bug."""

import os
import signal

import lightning.pytorch as pl
import torch

KILLED_AT = 7
BUG_AT = 13

is_first_attempt = os.environ["ZRUN_ATTEMPT"] == "1"


class Module(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)

    def training_step(self, batch):
        if self.global_step + 1 == KILLED_AT and is_first_attempt:
            os.kill(os.getpid(), signal.SIGKILL)
        if self.global_step + 1 == BUG_AT:
            raise ValueError("a bug")
        return (self.layer(batch) - 1).square().mean()

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), lr=0.05)
        steps = self.trainer.estimated_stepping_batches
        scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: min(step / 8, 2 - 2 * step / steps))
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


torch.manual_seed(0)
trainer = pl.Trainer(
    max_epochs=1, devices=1, strategy="fsdp", logger=False, enable_progress_bar=False, enable_checkpointing=False
)
trainer.fit(Module(), torch.utils.data.DataLoader(torch.rand(96, 4), batch_size=2 if is_first_attempt else 4))
