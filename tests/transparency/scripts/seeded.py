"""A seeded script with dropout, shuffling and an evaluation after each epoch. Only below zrun does it use a Session.

It gives torch the same seed on all ranks, and relies on that to round its weights alike. Each rank leaves its weights.
"""

import probe

# isort: split
import argparse
import os
import random
import signal
import time
from pathlib import Path
from types import SimpleNamespace

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

parser = argparse.ArgumentParser()
parser.add_argument("wrapper", choices=["ddp", "fsdp2", "accelerate"])
parser.add_argument("--workers", type=int, default=0)
parser.add_argument("--persistent", action="store_true")
parser.add_argument("--kills", type=int, nargs="*", default=[], help="kill rank 1 once a checkpoint has each step")
args = parser.parse_args()

GRID = 1 / 4096
RANK = int(os.environ["RANK"])
HAS_SESSION = "ZRUN_JOB" in os.environ


def meet_fault(step):
    saved_step = step - 1
    mark = Path(f"../killed-{saved_step}")
    if saved_step in args.kills and RANK == 1 and not mark.exists():
        while not any(Path(os.environ["ZRUN_CHECKPOINT_DIR"]).glob(f"step-{saved_step:06}*/manifest.json")):
            time.sleep(0.02)
        mark.touch()
        os.kill(os.getpid(), signal.SIGKILL)


def local(weights):
    return weights.to_local() if hasattr(weights, "to_local") else weights


if __name__ == "__main__":
    probe.record()
    torch.manual_seed(0)
    random.seed(100 + RANK)
    points = torch.randn(48, 4)
    network = nn.Sequential(nn.Linear(4, 8), nn.Dropout(), nn.Linear(8, 4))
    workers = {"num_workers": args.workers, "persistent_workers": args.persistent}
    eval_loader = DataLoader(points[:16], 4, shuffle=True, **workers)
    sampler = None

    if args.wrapper == "accelerate":
        from accelerate import Accelerator

        optimizer = torch.optim.AdamW(network.parameters())
        loader = DataLoader(points, 4, shuffle=True, **workers)
        model, optimizer, loader, eval_loader = Accelerator(cpu=True).prepare(network, optimizer, loader, eval_loader)
    elif args.wrapper == "fsdp2":
        from torch.distributed.fsdp import fully_shard

        dist.init_process_group("gloo")
        model = fully_shard(network, mesh=dist.device_mesh.init_device_mesh("cpu", (2,)))
        optimizer = torch.optim.AdamW(model.parameters())
        sampler = DistributedSampler(points)
        loader = DataLoader(points, 4, sampler=sampler, **workers)
    else:
        dist.init_process_group("gloo")
        model = nn.parallel.DistributedDataParallel(network)
        optimizer = torch.optim.AdamW(model.parameters())
        loader = DataLoader(points[RANK::2], 4, shuffle=True, **workers)

    run = SimpleNamespace(epochs=range, batches=lambda: loader, step=0)
    if HAS_SESSION:
        from zrun.worker import Session

        run = Session(model=model, optimizer=optimizer, data=loader)

    for epoch in run.epochs(4):  # of six steps each
        if sampler is not None:
            sampler.set_epoch(epoch)
        model.train()
        for batch in run.batches():
            meet_fault(run.step)
            (model(batch * (1 + random.random())) - batch).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            with torch.no_grad():
                for weights in map(local, network.parameters()):
                    weights.copy_((weights / GRID + torch.rand_like(weights)).floor() * GRID)
        model.eval()
        with torch.no_grad():
            for batch in eval_loader:
                model(batch)

    if args.wrapper == "fsdp2":
        model.reshard()
    Path(f"weights-{RANK}").write_text(str([local(weights).tolist() for weights in network.parameters()]))
    dist.barrier()
    dist.destroy_process_group()
