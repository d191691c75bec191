"""A Lightning or Fabric script on two devices, whose beginning must run once. It sets no seed unless SEED is set.

A file `hold` keeps it at step 12, and a file `kill-RANK` has that rank killed once: rank 1 at step 5, and rank 0 at step 8.
"""

import hashlib
import json
import os
import sys
import time
import uuid
from pathlib import Path

import lightning
import torch

STEPS = 16
run_id = os.environ.setdefault("RUN_ID", uuid.uuid4().hex)
with Path("beginnings").open("a") as file:
    print(os.environ.get("LOCAL_RANK", "first"), file=file)
if "SEED" in os.environ:
    lightning.seed_everything(int(os.environ["SEED"]))
data = torch.utils.data.DataLoader(torch.randn(8 * STEPS, 8), 4)


def note_step(rank, step):
    with Path(f"steps-{rank}").open("a") as file:
        print(step, file=file)
    if step == 8 - 3 * rank and Path(f"kill-{rank}").exists():
        Path(f"kill-{rank}").unlink()
        os.kill(os.getpid(), 9)
    if step == 12 and Path("hold").exists():
        Path("held").touch()
    while step == 12 and Path("hold").exists():
        time.sleep(0.02)


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Dropout(), torch.nn.Linear(8, 1))

    def forward(self, x):
        return self.layers(x).square().mean()

    def training_step(self, x, _):
        note_step(self.global_rank, self.global_step)
        return self(x)

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), 0.01)


def train_with_fabric(model):
    fabric = lightning.Fabric(accelerator="cpu", devices=2)
    fabric.launch()
    wrapped, optimizer = fabric.setup(model, model.configure_optimizers())
    for step, x in enumerate(fabric.setup_dataloaders(data)):
        note_step(fabric.global_rank, step)
        optimizer.zero_grad()
        fabric.backward(wrapped(x))
        optimizer.step()
    return fabric.global_rank


def train_with_trainer(model):
    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    trainer = lightning.Trainer(max_epochs=1, accelerator="cpu", devices=2, strategy="ddp", **quiet)
    trainer.fit(model, data)
    return trainer.global_rank


model = Model()
rank = (train_with_fabric if sys.argv[1] == "fabric" else train_with_trainer)(model)
weights = hashlib.sha256(repr([one.tolist() for one in model.parameters()]).encode()).hexdigest()
launchers = ("RANK", "LOCAL_", "NODE_RANK", "GROUP_", "ROLE_", "MASTER_", "TORCHELASTIC_", "TORCH_NCCL_ASYNC", "OMP_")
seen = {
    "weights": weights,
    "argv": sys.argv,
    "threads": torch.get_num_threads(),
    "variables": sorted(name for name in os.environ if name.startswith(launchers)),
}
Path(f"seen-{rank}").write_text(json.dumps(seen))
Path(f"id-{rank}").write_text(run_id)
print(f"rank {rank} is done")
sys.exit(int(os.environ.get("STATUS", "0")))
