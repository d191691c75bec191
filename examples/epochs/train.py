"""A DDP script with gradient accumulation and an average of its weights. The marked lines make it resumable."""

import copy
import hashlib
import os

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from zrun.worker import Session  # added

EPOCHS = 6
ACCUMULATION = 2


def make_rings(count: int) -> TensorDataset:
    """Points in the plane, labelled by their distance from the origin."""
    points = torch.randn(count, 2)
    return TensorDataset(points, points.norm(dim=1).long().clamp(max=2))


@torch.no_grad()
def update_average(ema: nn.Module, model: nn.Module, step: int) -> None:
    """Move the average towards the model, quickly in the first steps."""
    for average, weight in zip(ema.parameters(), model.parameters(), strict=True):
        average.lerp_(weight, max(0.1, 9 / (10 + step)))
    for copied, buffer in zip(ema.buffers(), model.buffers(), strict=True):
        copied.copy_(buffer)


def main() -> None:
    device = torch.device("cpu")
    if torch.cuda.is_available():
        if torch.cuda.device_count() < int(os.environ.get("LOCAL_WORLD_SIZE", "1")):
            # NCCL lets ranks share a GPU only if it takes them for different hosts. That is slow, and only for a demo.
            os.environ["NCCL_HOSTID"] = f"rank-{os.environ['RANK']}"
        device = torch.device("cuda", int(os.environ["LOCAL_RANK"]) % torch.cuda.device_count())
        torch.cuda.set_device(device)
    dist.init_process_group("nccl" if device.type == "cuda" else "gloo")
    torch.manual_seed(0)
    training, validation = make_rings(2048), make_rings(512)
    sampler: DistributedSampler[int] = DistributedSampler(training)
    loader = DataLoader(training, batch_size=64, sampler=sampler)
    layers = nn.Sequential(nn.Linear(2, 64), nn.BatchNorm1d(64), nn.ReLU(), nn.Dropout(0.1), nn.Linear(64, 3))
    model = DistributedDataParallel(layers.to(device))
    ema = copy.deepcopy(layers).requires_grad_(requires_grad=False).eval()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, EPOCHS)

    global_step = 0
    run = Session(model=model, optimizer=optimizer, scheduler=scheduler, data=loader, ema=ema)  # added
    for epoch in run.epochs(EPOCHS):  # was: range(EPOCHS)
        global_step = run.updates  # added
        sampler.set_epoch(epoch)
        model.train()
        for index, (points, labels) in enumerate(run.batches(), run.batch_index):  # was: enumerate(loader)
            loss = nn.CrossEntropyLoss()(model(points.to(device)), labels.to(device))
            (loss / ACCUMULATION).backward()
            if (index + 1) % ACCUMULATION == 0:
                optimizer.step()
                optimizer.zero_grad()
                global_step += 1
                update_average(ema, layers, global_step)
        model.eval()
        with torch.no_grad():
            correct = sum((model(x.to(device)).argmax(1).cpu() == y).sum() for x, y in DataLoader(validation, 128))
        scheduler.step()
        if dist.get_rank() == 0:
            print(f"epoch {epoch}: loss {loss.item():.4f}, accuracy {correct / len(validation):.3f}")

    if dist.get_rank() == 0:
        weights = repr([tensor.tolist() for tensor in ema.state_dict().values()])
        print(f"weights sha256={hashlib.sha256(weights.encode()).hexdigest()}")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
