"""An epoch loop with Session, which exports its weights after each epoch."""

import by_hand
import task
import torch
import torch.distributed as dist

from zrun.worker import Session

model, optimizer, loader = by_hand.set_up()

run = Session(model=model, optimizer=optimizer, data=loader)
for epoch in run.epochs(task.EPOCHS):
    loader.sampler.set_epoch(epoch)
    for position, batch in enumerate(run.batches(), run.batch_index + 1):
        by_hand.train_step(model, optimizer, batch, epoch, position)

    by_hand.evaluate(model, epoch)
    torch.save({"model": model.state_dict(), "part": task.SavedPart(epoch)}, f"weights-{task.RANK}.pt")

task.reach("afterwards")
dist.destroy_process_group()
