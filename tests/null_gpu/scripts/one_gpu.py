"""A loop of any kind on one GPU. In the first attempt, a kernel of its eighth step does not end."""

import argparse
import os

import torch
import torch.distributed as dist
from tests.null_gpu import controls

STEPS, STUCK_AT = 12, 8
DATA = [{"features": torch.ones(8)}] * STEPS


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(8, 8))
        self.calls = 0

    def forward(self, features):
        self.calls += 1
        if self.calls == STUCK_AT and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
            controls.busy(3600)
            features.cpu()
        return {"loss": (features @ self.weight).sum()}


def take_steps(model, optimizer, steps):
    for _ in steps:
        model(torch.ones(8).cuda())["loss"].backward()
        optimizer.step()


def plain():
    model = Model().cuda()
    take_steps(model, torch.optim.SGD(model.parameters()), range(STEPS))


def group():
    dist.init_process_group("nccl")
    dist.barrier()
    plain()
    dist.destroy_process_group()


def session():
    from zrun.worker import Session

    model = Model().cuda()
    optimizer = torch.optim.SGD(model.parameters())
    with Session(model=model, optimizer=optimizer) as run:
        take_steps(model, optimizer, run.steps(total=STEPS))


def trainer():
    from transformers import Trainer, TrainingArguments

    arguments = TrainingArguments("output", max_steps=STEPS, per_device_train_batch_size=1, report_to="none")
    Trainer(model=Model(), args=arguments, train_dataset=DATA).train()


def lightning():
    from lightning import LightningModule, Trainer

    class Module(LightningModule):
        def __init__(self):
            super().__init__()
            self.model = Model()

        def training_step(self, batch):
            return self.model(**batch)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters())

    options = {"logger": False, "enable_progress_bar": False}
    Trainer(accelerator="cuda", devices=1, max_steps=STEPS, **options).fit(Module(), torch.utils.data.DataLoader(DATA))


LOOPS = {loop.__name__: loop for loop in (plain, group, session, trainer, lightning)}

if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("loop", choices=LOOPS)
    LOOPS[parser.parse_args().loop]()
