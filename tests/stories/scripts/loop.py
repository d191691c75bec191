"""An unedited DDP loop that saves after every other epoch, and resumes exactly if it is given `--resume`."""

import argparse
import os
from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler

import witness  # isort: skip - after the libraries, so that standbys preload those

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
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, witness.EPOCHS)
sampler = DistributedSampler(witness.Samples())
loader = DataLoader(sampler.dataset, witness.BATCH, sampler=sampler)
parts = {"model": net, "optimizer": optimizer, "scheduler": scheduler}
witness.sets_up()

step = 0
if options.resume:
    saved = torch.load(options.resume, map_location="cpu")
    for name, part in parts.items():
        part.load_state_dict(saved[name])
    step = saved["step"]

for epoch in range(step // witness.EPOCH_STEPS, witness.EPOCHS):
    torch.manual_seed(epoch * witness.WORLD + witness.RANK)
    sampler.set_epoch(epoch)
    model.train()
    for batch in loader:
        step += 1
        witness.begins(step, batch["index"])
        optimizer.zero_grad()
        witness.loss(model, batch["features"].to(device)).backward()
        optimizer.step()
        witness.completes(step)
    scheduler.step()
    model.eval()
    with torch.no_grad():
        witness.loss(net, torch.ones(2, 4, device=device))
    if step % witness.SAVE_STEPS == 0 and witness.RANK == 0:
        torch.save({"step": step} | {name: part.state_dict() for name, part in parts.items()}, "checkpoint.tmp")
        Path("checkpoint.tmp").replace("checkpoint.pt")
witness.finishes(net)
dist.destroy_process_group()
