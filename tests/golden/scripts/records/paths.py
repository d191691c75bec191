"""A plain loop with a loss scaler, which one of two ranks leaves early. It saves in three formats."""

import sys

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from safetensors.torch import save_file

SAVES_AT = 3
LEAVES_AT = 6

dist.init_process_group("gloo")
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
scaler = torch.amp.GradScaler("cpu", init_scale=128)
loader = torch.utils.data.DataLoader(torch.ones(9 - dist.get_rank(), 4))
print(len(loader), "batches")
for step, batch in enumerate(loader, 1):
    if step == LEAVES_AT and dist.get_rank() == 1:
        sys.exit()
    scaler.scale(model(batch).sum()).backward()
    dist.all_reduce(model.weight.grad)
    scaler.step(optimizer)
    scaler.update()
    optimizer.zero_grad()
    if step == SAVES_AT and dist.get_rank() == 0:
        torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step}, "last.pt")
    if step == SAVES_AT + 1:
        dcp.save({"model": model.state_dict()}, checkpoint_id="shards")
    if step == SAVES_AT + 2 and dist.get_rank() == 0:
        moments = {f"weight.{name}": value for name, value in optimizer.state[model.weight].items()}
        save_file(model.state_dict() | moments, "state.safetensors")
