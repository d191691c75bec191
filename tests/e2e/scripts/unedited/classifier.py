"""DDP with loader workers, dropout, batch norm, a GradScaler, evaluation, a CSV log and rotated checkpoints."""

import csv
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

torch.manual_seed(1)
data = TensorDataset(torch.randn(32, 4), torch.randint(3, (32,)))
loader = DataLoader(data, batch_size=4, sampler=DistributedSampler(data), num_workers=1, multiprocessing_context="fork")
net = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(), nn.Linear(8, 3))
model = nn.parallel.DistributedDataParallel(net)
optimizer, scaler = torch.optim.AdamW(model.parameters()), torch.amp.GradScaler("cpu")
with Path(f"metrics.{dist.get_rank()}.csv").open("w", newline="") as log:
    for epoch in range(3):
        loader.sampler.set_epoch(epoch)
        model.train()
        for x, y in loader:
            optimizer.zero_grad()
            scaler.scale(loss := nn.functional.cross_entropy(model(x), y)).backward()
            scaler.step(optimizer)
            scaler.update()
            csv.writer(log).writerow([epoch, loss.item()])
        print(net.eval()(data.tensors[0]).sum().item(), file=log)
        if dist.get_rank() == 0:
            torch.save({"model": net.state_dict(), "optimizer": optimizer.state_dict()}, "next.tmp")
            Path("next.tmp").replace(f"epoch-{epoch}.pt")
            Path(f"epoch-{epoch - 2}.pt").unlink(missing_ok=True)
