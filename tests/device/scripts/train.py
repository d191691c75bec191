"""An ordinary training script on the test device, with one optional fault. Prints a digest of the final weights."""

import argparse
import hashlib
import os
import signal
import time

import torch
import torch.distributed as dist
from tests.device import accelerator
from tests.device.accelerator import BACKEND, DEVICE
from torch import nn

from zrun.worker import Loader, Session


def fail_later(fail):
    """The host runs ahead before the device reaches the error."""
    accelerator.busy(1.0)
    fail()


FAULTS = {
    "kill": lambda: os.kill(os.getpid(), signal.SIGKILL),
    "stop": lambda: os.kill(os.getpid(), signal.SIGSTOP),
    "sleep": lambda: time.sleep(3600),
    "kernel": lambda: accelerator.busy(3600),
    "link": accelerator.cut_link,
    "mismatch": accelerator.mismatch,
    "ecc": lambda: fail_later(accelerator.ecc_error),
    "assert": lambda: fail_later(accelerator.device_assert),
}


class Temperature(nn.Module):
    def __init__(self):
        super().__init__()
        self.scale = nn.Parameter(torch.ones(()))

    def forward(self, values):
        return values * self.scale


def parse_arguments():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--strategy", choices=["ddp", "zero1", "fsdp", "hsdp"], default="ddp")
    parser.add_argument("--fault", choices=FAULTS, nargs="*", default=[], help="one per attempt, on the last rank")
    parser.add_argument("--at", type=int, default=15, help="the batch of the first fault")
    parser.add_argument("--spacing", type=int, default=0, help="batches from one fault to the next")
    parser.add_argument("--steps", type=int, default=30)
    parser.add_argument("--step-seconds", type=float, default=0.03, help="device time per step")
    parser.add_argument("--read-every", type=int, default=1, help="steps between calls of .item()")
    parser.add_argument("--link-seconds", type=float, help="simulator only: the time of each copy to the host")
    parser.add_argument("--decay-from", type=int, default=0, help="from this step, change weights in the forward pass")
    for flag in ("--fused", "--scaler", "--mean-loss", "--barrier", "--scalar-parameter"):
        parser.add_argument(flag, action="store_true")
    return parser.parse_args()


def build_model(args):
    last = Temperature() if args.scalar_parameter else nn.Identity()
    model = nn.Sequential(nn.Linear(8, 12), nn.GELU(), nn.Dropout(0.1), nn.Linear(12, 6), last).to(DEVICE)
    if args.strategy in ("ddp", "zero1"):
        return nn.parallel.DistributedDataParallel(model, device_ids=[DEVICE.index])
    from torch.distributed.fsdp import fully_shard

    world = dist.get_world_size()
    shape = {"replicate": 2, "shard": world // 2} if args.strategy == "hsdp" else {"shard": world}
    mesh = dist.init_device_mesh(DEVICE.type, tuple(shape.values()), mesh_dim_names=tuple(shape))
    for module in (model[0], model[3], model):
        fully_shard(module, mesh=mesh)
    return model


def build_optimizer(args, model):
    options = {"lr": 1e-2, "fused": args.fused or None}
    if args.strategy == "zero1":
        from torch.distributed.optim import ZeroRedundancyOptimizer

        return ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW, **options)
    return torch.optim.AdamW(model.parameters(), **options)


def inject_fault(args, run):
    index = int(os.environ.get("ZRUN_ATTEMPT", "1")) - 1
    armed = index < len(args.fault) and dist.get_rank() == dist.get_world_size() - 1
    if armed and f"-s{args.at + index * args.spacing:06d}-" in run.batch_id:
        print(f"fault {args.fault[index]} in step {run.step}, batch {run.batch_id}")
        FAULTS[args.fault[index]]()


def weights_digest(model):
    """Covers the replicas or shards of all ranks."""
    local = [p.to_local() if hasattr(p, "to_local") else p for p in model.parameters()]
    everyone = [None] * dist.get_world_size()
    dist.all_gather_object(everyone, [p.detach().cpu().tolist() for p in local], dist.new_group(backend="gloo"))
    return hashlib.sha256(repr(everyone).encode()).hexdigest()


def main():
    args = parse_arguments()
    dist.init_process_group(BACKEND)
    if args.link_seconds is not None:
        accelerator.native.slow_link(args.link_seconds)
    torch.manual_seed(0)
    data = torch.utils.data.TensorDataset(torch.randn(4096, 8), torch.randn(4096, 1))
    model = build_model(args)
    optimizer = build_optimizer(args, model)
    scaler = torch.amp.GradScaler(DEVICE.type, enabled=args.scaler, growth_interval=7)
    if args.barrier:
        dist.barrier(device_ids=[DEVICE.index])

    with Session(model=model, optimizer=optimizer, scaler=scaler, data=Loader(data, global_batch=12)) as run:
        for batch in run.steps(total=args.steps):
            inputs, targets = (part.to(DEVICE, non_blocking=True) for part in batch)
            inject_fault(args, run)
            if 0 < args.decay_from <= run.step:
                for parameter in model.parameters():
                    parameter.data.mul_(0.999)
            accelerator.busy(args.step_seconds)
            loss = (model(inputs) - targets).square().mean()
            scaler.scale(loss * run.weight).backward()
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
            if args.mean_loss:
                dist.all_reduce(loss.detach())
            if run.step % args.read_every == 0:
                run.report(loss=loss.item())
    print(f"weights sha256={weights_digest(model)}")


if __name__ == "__main__":
    main()
