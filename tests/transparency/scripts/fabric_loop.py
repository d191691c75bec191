"""A loop on two ranks that Fabric starts. Its beginning must run once."""

import probe

# isort: split
import os
from pathlib import Path

import lightning
import torch

folder = Path(os.environ.setdefault("EXPERIMENT", f"experiment-of-{os.environ.get('LOCAL_RANK', 'the-first')}"))
fabric = lightning.Fabric(accelerator="cpu", devices=2)
if fabric.is_global_zero:
    folder.mkdir()
fabric.launch()
probe.record()
torch.manual_seed(0)
network = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Dropout(), torch.nn.Linear(8, 1))
model, optimizer = fabric.setup(network, torch.optim.AdamW(network.parameters()))
for batch in fabric.setup_dataloaders(torch.utils.data.DataLoader(torch.randn(64, 4), batch_size=4)):
    optimizer.zero_grad()
    loss = model(batch).square().mean()
    fabric.backward(loss)
    optimizer.step()
    fabric.print(f"loss {loss.item()}")
torch.save(network.state_dict(), folder / f"rank-{fabric.global_rank}.pt")
fabric.barrier()
