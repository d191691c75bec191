"""Trains a small convolutional network with BatchNorm and dropout on synthetic images.

Run it with `zrun launch job.yaml`, or with plain torchrun, without fault tolerance.
"""

import argparse
import ctypes
import hashlib
import math
import os
import time

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import Tensor, nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import Dataset

from zrun.worker import Loader, Session

CLASSES = 8


class Gratings(Dataset[tuple[Tensor, int]]):
    """Stripes in one of eight directions. The index determines their phase, frequency and noise.

    Training images get a random flip and contrast, which Loader seeds from (seed, epoch, index).
    """

    def __init__(self, size: int, first: int = 0, side: int = 16, train: bool = True) -> None:
        self.size, self.first, self.side, self.train = size, first, side, train

    def __len__(self) -> int:
        return self.size

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        own = torch.Generator().manual_seed(self.first + index)
        label = int(torch.randint(CLASSES, (), generator=own))
        phase, pitch = torch.rand(2, generator=own)
        y, x = torch.meshgrid(torch.arange(self.side), torch.arange(self.side), indexing="ij")
        angle = math.pi * label / CLASSES
        stripes = torch.sin((x * math.cos(angle) + y * math.sin(angle)) * (0.8 + 0.6 * pitch) + 2 * math.pi * phase)
        image: Tensor = stripes + 0.7 * torch.randn(3, self.side, self.side, generator=own)
        if self.train:
            image = image * (0.8 + 0.4 * torch.rand(()))
            if torch.rand(()) < 0.5:
                image = image.flip(-1, -2)
        return image, label


class Net(nn.Module):
    def __init__(self, width: int, dropout: float) -> None:
        super().__init__()
        self.stages = nn.ModuleList(
            nn.Sequential(
                nn.Conv2d(wide, out, 3, stride=stride, padding=1, bias=False),
                nn.BatchNorm2d(out),
                nn.ReLU(),
                nn.Dropout2d(dropout),
            )
            for wide, out, stride in ((3, width, 1), (width, 2 * width, 2), (2 * width, 2 * width, 2))
        )
        self.head = nn.Linear(2 * width, CLASSES)

    def forward(self, x: Tensor) -> Tensor:
        for stage in self.stages:
            x = stage(x)
        out: Tensor = self.head(x.mean((-1, -2)))
        return out


def main() -> None:
    args = parse_args()
    device = start()
    chief = dist.get_rank() == 0
    loader = Loader(Gratings(args.images), global_batch=args.batch, num_workers=args.workers)
    torch.manual_seed(args.seed)  # the same initial weights on every rank
    model = spread(Net(args.width, args.dropout), args.strategy, device)
    optimizer = torch.optim.SGD(model.parameters(), lr=args.lr, momentum=0.9, weight_decay=1e-4)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, args.steps)

    with Session(model=model, optimizer=optimizer, scheduler=scheduler, data=loader) as run:
        for images, labels in run.steps(total=args.steps):
            began = time.perf_counter()
            loss = F.cross_entropy(model(images.to(device)), labels.to(device))
            (loss * run.weight).backward()  # type: ignore[no-untyped-call]
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
            run.report(loss=loss.item(), images_s=args.batch / (time.perf_counter() - began))
            if chief and run.step % args.log_every == 0:
                print(f"step {run.step} loss {loss.item():.4f}", flush=True)
            if run.step % args.eval_every == 0 or run.step == args.steps:
                with run.phase("eval"):
                    right = accuracy(model, Gratings(256, first=10**6, train=False), device)
                if chief:
                    print(f"step {run.step} held-out accuracy {right:.3f}", flush=True)

    digest = weights_digest(model)
    if chief:
        print(f"weights sha256={digest}", flush=True)
    # Without a final barrier, destroying the group can deadlock with a gloo thread that needs the GIL to free a tensor
    # (seen with torch 2.13 when DDP holds the last reference).
    dist.barrier()
    dist.destroy_process_group()


def start() -> torch.device:
    """Initialize the process group and return this rank's device."""
    if torch.cuda.is_available():
        if torch.cuda.device_count() < int(os.environ.get("LOCAL_WORLD_SIZE", "1")):
            # NCCL lets ranks share a GPU only if it takes them for different hosts. That is slow, and only for a demo.
            os.environ["NCCL_HOSTID"] = f"rank-{os.environ['RANK']}"
        device = torch.device("cuda", int(os.environ.get("LOCAL_RANK", "0")) % torch.cuda.device_count())
        torch.cuda.set_device(device)
    else:
        device = torch.device("cpu")
        if int(os.environ.get("LOCAL_WORLD_SIZE", "1")) > 1:
            torch.set_num_threads(1)  # the ranks share the cores
    dist.init_process_group("nccl" if device.type == "cuda" else "gloo")
    return device


def spread(model: Net, strategy: str, device: torch.device) -> nn.Module:
    """Replicate the model (ddp), or shard it by stage (zero3)."""
    model.to(device)
    if strategy == "ddp":
        ddp: nn.Module = DistributedDataParallel(model, device_ids=[device.index] if device.type == "cuda" else None)
        return ddp
    for stage in model.stages:
        fully_shard(stage)
    fully_shard(model)
    # Broadcast rank 0's BatchNorm statistics before each forward pass, as DDP does.
    model.register_forward_pre_hook(lambda module, _: share_buffers(module))
    return model


def share_buffers(model: nn.Module) -> None:
    for buffer in model.buffers():
        dist.broadcast(buffer, src=0)


@torch.no_grad()
def accuracy(model: nn.Module, images: Gratings, device: torch.device) -> float:
    """Return the accuracy on held-out images, which are split across ranks."""
    rank, world = dist.get_rank(), dist.get_world_size()
    each = len(images) // world
    mine = [images[rank * each + index] for index in range(each)]
    model.eval()
    answers = model(torch.stack([image for image, _ in mine]).to(device)).argmax(-1)
    model.train()
    right = (answers == torch.tensor([label for _, label in mine], device=device)).sum()
    dist.all_reduce(right)
    return float(right) / (each * world)


def weights_digest(model: nn.Module) -> str:
    """SHA-256 over the full weights and rank 0's buffers in fp32, in the order of names. Every rank takes part."""
    inner = model.module if isinstance(model, DistributedDataParallel) else model
    digest = hashlib.sha256()
    for _, value in sorted(inner.state_dict().items()):
        whole: Tensor = value.full_tensor() if isinstance(value, DTensor) else value
        whole = whole.detach().to("cpu", torch.float32).contiguous()
        digest.update((ctypes.c_char * (whole.numel() * 4)).from_address(whole.data_ptr()))
    return digest.hexdigest()


def parse_args() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--strategy", choices=("ddp", "zero3"), default="ddp", help="zero3 shards the weights")
    parser.add_argument("--width", type=int, default=16, help="channels of the first layer")
    parser.add_argument("--dropout", type=float, default=0.1, help="the probability of dropout")
    parser.add_argument("--steps", type=int, default=200, help="optimizer steps")
    parser.add_argument("--batch", type=int, default=64, help="images per global batch")
    parser.add_argument("--images", type=int, default=4096, help="images per epoch")
    parser.add_argument("--workers", type=int, default=0, help="DataLoader workers per rank")
    parser.add_argument("--lr", type=float, default=0.1, help="the learning rate")
    parser.add_argument("--seed", type=int, default=0, help="seed for weight initialization")
    parser.add_argument("--log-every", type=int, default=20, help="steps between two log lines")
    parser.add_argument("--eval-every", type=int, default=100, help="steps between two evaluations")
    return parser.parse_args()


if __name__ == "__main__":
    main()
