"""`fit.py DEVICES`: Lightning with its own launcher. Its beginning must run once, and it reads a callback by position."""

import probe

# isort: split
import os
import sys
import warnings
from pathlib import Path

import lightning
import torch
from lightning.pytorch.callbacks import EarlyStopping


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.network = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Dropout(), torch.nn.Linear(8, 1))

    def on_train_start(self):
        probe.record(callbacks=[type(callback).__name__ for callback in self.trainer.callbacks])

    def training_step(self, batch):
        loss = self.network(batch).square().mean()
        self.log("loss", loss)
        return loss

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters())


warnings.simplefilter("ignore")
lightning.seed_everything(0, verbose=False)
# The first process chooses the folder, and the ranks that it starts inherit the choice.
folder = Path(os.environ.setdefault("EXPERIMENT", f"experiment-of-{os.environ.get('LOCAL_RANK', 'the-first')}"))
quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False, "enable_model_summary": False}
stopping = EarlyStopping("loss")
trainer = lightning.Trainer(max_epochs=2, accelerator="cpu", devices=int(sys.argv[1]), callbacks=[stopping], **quiet)
if trainer.is_global_zero:
    folder.mkdir()
    print("made the folder", flush=True)
model = Model()
trainer.fit(model, torch.utils.data.DataLoader(torch.randn(64, 4), batch_size=4))
torch.save(model.state_dict(), folder / f"rank-{trainer.global_rank}.pt")
if trainer.is_global_zero:
    print("best loss", trainer.callbacks[0].best_score.item())
