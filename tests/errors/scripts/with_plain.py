"""A plain loop that resumes by itself. It saves before it evaluates, so a restart passes over that evaluation."""

from pathlib import Path

import by_hand
import task
import torch
import torch.distributed as dist

model, optimizer, loader = by_hand.set_up()

checkpoint = Path(f"last-{task.RANK}.pt")
first_epoch = 0
if checkpoint.exists():
    state = torch.load(checkpoint)
    model.load_state_dict(state["model"])
    optimizer.load_state_dict(state["optimizer"])
    first_epoch = state["epoch"] + 1

for epoch in range(first_epoch, task.EPOCHS):
    loader.sampler.set_epoch(epoch)
    for position, batch in enumerate(loader, 1):
        by_hand.train_step(model, optimizer, batch, epoch, position)

    state = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "epoch": epoch}
    draft = checkpoint.with_suffix(".tmp")
    torch.save({**state, "part": task.SavedPart(epoch)}, draft)
    dist.barrier()
    draft.replace(checkpoint)
    dist.barrier()

    by_hand.evaluate(model, epoch)

task.reach("afterwards")
dist.destroy_process_group()
