"""Trains for 60 steps with an optimizer that may keep copies of the weights. With FAULT, it is killed in step 46.

Each rank writes its final weights to ../final-RANK.pt, and rank 0 appends each step's loss to ../losses.
"""

import argparse
import os
import signal
from pathlib import Path

import torch
from tests.support.state import weight_copies
from torch import nn
from torch.utils.data import DataLoader

parser = argparse.ArgumentParser()
parser.add_argument("loop", choices=["trainer", "lightning", "session"])
parser.add_argument("optimizer", help="torchao, adam, schedule-free, or a class in weight_copies.py")
parser.add_argument("--shard", action="store_true", help="with FSDP2, or under Trainer with FSDP1")
parser.add_argument("--saves", action="store_true", help="have the framework save every 20 steps")
parser.add_argument("--finds-newest", action="store_true")
parser.add_argument("--without-copies", action="store_true", help="have zrun save as 0.8.0 did")
args = parser.parse_args()

RANK = int(os.environ["RANK"])
RANKS = int(os.environ["WORLD_SIZE"])
DEVICE = "cuda" if torch.cuda.is_available() else "cpu"
STEPS = 60
SAVE_STEPS = 20
FAULT_STEP = 46
BATCH = 8
FAULT = Path("../fault")

if args.without_copies and not FAULT.exists():
    from zrun.state.components.weight_copies import WeightCopies

    WeightCopies.save = lambda *_: None


class Network(nn.Module):
    """torchao offloads only the first weight, which is large enough. The biases and the last weight begin at zero."""

    def __init__(self):
        super().__init__()
        self.first = nn.Linear(64, 64)
        self.last = nn.Linear(64, 2)
        for parameter in (self.first.bias, *self.last.parameters()):
            nn.init.zeros_(parameter)

    def forward(self, points):
        points = points.to(DEVICE, torch.bfloat16)
        return {"loss": (self.last(self.first(points)) - points[:, :2]).float().square().mean()}


def make_optimizer(module):
    parameters = list(module.parameters())
    if args.optimizer == "torchao":
        from torchao.optim import CPUOffloadOptimizer

        optimizer = CPUOffloadOptimizer(parameters, torch.optim.AdamW, lr=0.005, fused=False)
        if args.loop == "lightning":  # which accepts no optimizer without these
            optimizer.state = {}
            optimizer.defaults = {}
        return optimizer
    if args.optimizer == "schedule-free":
        from schedulefree import AdamWScheduleFree

        optimizer = AdamWScheduleFree(parameters, lr=0.01)
        optimizer.train()
        return optimizer
    if args.optimizer == "adam":
        return torch.optim.Adam(parameters, lr=0.005)
    return getattr(weight_copies, args.optimizer)(parameters)


def record(step, loss):
    if step == FAULT_STEP and RANK == RANKS - 1 and os.environ["FAULT"] and not FAULT.exists():
        FAULT.touch()
        os.kill(os.getpid(), signal.SIGKILL)
    if RANK == 0:
        with Path("../losses").open("a") as file:
            print(step, loss.item(), file=file)


def shard(module):
    from torch.distributed.fsdp import fully_shard

    return fully_shard(module, mesh=torch.distributed.init_device_mesh(DEVICE, (RANKS,)))


def with_trainer(network, samples):
    from transformers import Trainer, TrainingArguments

    class Recording(Trainer):
        def training_step(self, *arguments):
            loss = super().training_step(*arguments)
            record(self.state.global_step + 1, loss)
            return loss

        def create_optimizer(self, *_):
            self.optimizer = self.optimizer or make_optimizer(self.model)
            return self.optimizer

    sharding = {"fsdp": True, "fsdp_config": {"version": 1}} if args.shard else {}
    arguments = TrainingArguments(
        "out",
        max_steps=STEPS,
        save_strategy="steps" if args.saves else "no",
        save_steps=SAVE_STEPS,
        per_device_train_batch_size=BATCH,
        max_grad_norm=0,
        use_cpu=DEVICE == "cpu",
        report_to=[],
        disable_tqdm=True,
        **sharding,
    )
    # Trainer takes no ready optimizer under FSDP.
    optimizer = None if sharding else make_optimizer(network.to(DEVICE))
    Recording(network, arguments, train_dataset=samples, optimizers=(optimizer, None)).train()


def with_lightning(network, samples):
    import lightning
    from lightning.pytorch.callbacks import ModelCheckpoint
    from lightning.pytorch.strategies import ModelParallelStrategy

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.network = network

        def configure_model(self):
            if args.shard:
                shard(self.network)

        def training_step(self, batch):
            loss = self.network(**batch)["loss"]
            record(self.global_step + 1, loss)
            return loss

        def configure_optimizers(self):
            return make_optimizer(self)

    trainer = lightning.Trainer(
        accelerator=DEVICE,
        devices=RANKS,
        strategy=ModelParallelStrategy(RANKS, 1) if args.shard else "auto",
        precision="bf16-true",
        max_steps=STEPS,
        callbacks=[ModelCheckpoint("out", every_n_train_steps=SAVE_STEPS, save_last=True)] if args.saves else [],
        enable_checkpointing=args.saves,
        logger=False,
        enable_progress_bar=False,
    )
    trainer.fit(Module(), DataLoader(samples, BATCH), ckpt_path="last" if args.finds_newest else None)


def with_session(network, samples):
    from zrun.worker import Session

    if DEVICE == "cuda":
        torch.cuda.set_device(RANK)
    network.to(DEVICE)
    if args.shard:
        torch.distributed.init_process_group("nccl" if DEVICE == "cuda" else "gloo")
        network = shard(network)
    optimizer = make_optimizer(network)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
    loader = DataLoader(samples[RANK::RANKS], BATCH)
    with Session(model=network, optimizer=optimizer, scheduler=scheduler, data=loader) as run:
        for _epoch in run.epochs(STEPS // SAVE_STEPS):
            for batch in run.batches():
                loss = network(**batch)["loss"]
                record(run.step, loss)
                loss.backward()
                optimizer.step()
                optimizer.zero_grad()
                scheduler.step()


torch.manual_seed(0)
model = Network().bfloat16()
dataset = [{"points": points} for points in torch.randn(SAVE_STEPS * BATCH * RANKS, 64)]
{"trainer": with_trainer, "lightning": with_lightning, "session": with_session}[args.loop](model, dataset)
if hasattr(model, "reshard"):
    model.reshard()
weights = [weight_copies.local(weight.detach()).float().cpu().flatten() for weight in model.parameters()]
torch.save(torch.cat(weights), f"../final-{RANK}.pt")
if torch.distributed.is_initialized():
    torch.distributed.barrier()
    torch.distributed.destroy_process_group()
