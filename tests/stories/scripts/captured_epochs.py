"""An unedited DDP loop with an epoch function, for --capture-loop. Its own `--resume` is not exact."""

import argparse
import os
from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler

import witness  # isort: skip - after the libraries, so that standbys preload those


def train_one_epoch(model, loader, optimizer, scheduler, epoch):
    model.train()
    for number, batch in enumerate(loader):
        step = epoch * len(loader) + number + 1
        witness.begins(step, batch["index"])
        optimizer.zero_grad()
        witness.loss(model, batch["features"].to(model.device)).backward()
        optimizer.step()
        witness.completes(step)
        scheduler.step()
        witness.evaluates(step)


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--resume", help="the checkpoint file to continue from")
    options = parser.parse_args()
    device = torch.device(f"cuda:{os.environ['LOCAL_RANK']}" if torch.cuda.is_available() else "cpu")
    if device.type == "cuda":
        torch.cuda.set_device(device)
    dist.init_process_group("nccl" if device.type == "cuda" else "gloo")
    net = witness.network().to(device)
    model = torch.nn.parallel.DistributedDataParallel(net, bucket_cap_mb=witness.BUCKET_MB)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, witness.STEPS)
    sampler = DistributedSampler(witness.Samples())
    loader = DataLoader(sampler.dataset, witness.BATCH, sampler=sampler)
    witness.sets_up()

    first_epoch = 0
    if options.resume:
        saved = torch.load(options.resume, map_location="cpu")
        net.load_state_dict(saved["model"])
        first_epoch = saved["step"] // witness.EPOCH_STEPS
    for epoch in range(first_epoch, witness.EPOCHS):
        sampler.set_epoch(epoch)
        train_one_epoch(model, loader, optimizer, scheduler, epoch)
        step = (epoch + 1) * witness.EPOCH_STEPS
        if step % witness.SAVE_STEPS == 0 and witness.RANK == 0:
            torch.save({"step": step, "model": net.state_dict()}, "checkpoint.tmp")
            Path("checkpoint.tmp").replace("checkpoint.pt")
    witness.finishes(net)
    dist.destroy_process_group()


main()
