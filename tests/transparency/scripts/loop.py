"""`loop.py [STATUS]`: a plain training loop, on one rank or on those of any launcher. It exits with STATUS."""

import probe

# isort: split
import os
import sys

import torch

probe.record()
rank, size = int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1"))
torch.manual_seed(0)
network = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Dropout(), torch.nn.Linear(8, 1))
model = network
if size > 1:
    torch.distributed.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(network)
optimizer = torch.optim.AdamW(model.parameters())
for batch in torch.utils.data.DataLoader(torch.randn(64, 4)[rank::size], batch_size=4, shuffle=True):
    optimizer.zero_grad()
    loss = model(batch).square().mean()
    loss.backward()
    optimizer.step()
    if rank == 0:
        print(f"loss {loss.item()}")
if rank == 0:
    torch.save(network.state_dict(), "model.pt")
if size > 1:
    torch.distributed.barrier()
    torch.distributed.destroy_process_group()
sys.exit(int(sys.argv[-1]) if sys.argv[-1].isdecimal() else 0)
