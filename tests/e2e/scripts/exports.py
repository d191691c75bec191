"""`exports.py LOOP SECONDS`: trains until Ctrl-C, and then has rank 0 write an export for that long."""

import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

os.chdir(os.environ["E2E_FOLDER"])
torch.manual_seed(0)
DATA = torch.randn(4096, 4)
STEPS = 5000
network = torch.nn.Linear(4, 1)


def step_done(step):
    time.sleep(0.05)
    if step == 5:
        Path("training").touch()


def export():
    if not dist.is_initialized() or dist.get_rank() == 0:
        with Path("export.bin").open("wb", buffering=0) as file:
            for _ in range(int(sys.argv[2]) * 10):
                file.write(bytes(4096))
                time.sleep(0.1)
        Path("exported").touch()
    if dist.is_initialized():
        dist.barrier()


def trainer():
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Model(torch.nn.ModuleList):
        def forward(self, x):
            return {"loss": self[0](x).square().mean()}

    class Steps(TrainerCallback):
        def on_step_end(self, _args, state, _control, **_):
            step_done(state.global_step)

    arguments = TrainingArguments("out", max_steps=STEPS, use_cpu=True, report_to=[], disable_tqdm=True)
    Trainer(Model([network]), arguments, train_dataset=[{"x": x} for x in DATA], callbacks=[Steps()]).train()


def lightning():
    """Lightning catches KeyboardInterrupt itself, tells its callbacks, and exits."""
    import lightning.pytorch as pl

    class Module(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.network = network

        def training_step(self, batch):
            step_done(self.global_step)
            return self.network(batch).square().mean()

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters())

    class Export(pl.Callback):
        def on_exception(self, _trainer, _module, exception):
            if isinstance(exception, KeyboardInterrupt):
                export()

    options = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    made = pl.Trainer(max_steps=STEPS, accelerator="cpu", devices=2, callbacks=[Export()], **options)
    made.fit(Module(), torch.utils.data.DataLoader(DATA, batch_size=4))


def session():
    from zrun.worker import Session

    optimizer = torch.optim.Adam(network.parameters())
    with Session(model=network, optimizer=optimizer) as run:
        for _ in run.steps(total=STEPS):
            network(DATA[:4]).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            step_done(run.step)


try:
    {"trainer": trainer, "lightning": lightning, "session": session}[sys.argv[1]]()
except KeyboardInterrupt:
    export()
