"""A plain loop with a loss scaler, which one of two ranks leaves early."""

import torch
import torch.distributed as dist

SAVES_AT = 3
LEAVES_AT = 6

dist.init_process_group("gloo")
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
scaler = torch.amp.GradScaler("cpu", init_scale=128)
for step in range(1, 10):
    if step == LEAVES_AT and dist.get_rank() == 1:
        break
    scaler.scale(model(torch.ones(4)).sum()).backward()
    dist.all_reduce(model.weight.grad)
    scaler.step(optimizer)
    scaler.update()
    optimizer.zero_grad()
    if step == SAVES_AT and dist.get_rank() == 0:
        torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step}, "last.pt")
