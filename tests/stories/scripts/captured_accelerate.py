"""An unedited Accelerate loop, for --capture-loop. It saves nothing. Its prepared loader reads one batch ahead."""

import torch
from accelerate import Accelerator
from torch.utils.data import DataLoader

import witness  # isort: skip - after the libraries, so that standbys preload those

accelerator = Accelerator(cpu=True)
torch.set_num_threads(1)  # Accelerate chooses it by the ranks on a node, and it affects the rounding
net = witness.network()
optimizer = torch.optim.AdamW(net.parameters(), lr=0.01)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.999)
loader = DataLoader(witness.Samples(), witness.BATCH, shuffle=True)
model, optimizer, loader, scheduler = accelerator.prepare(net, optimizer, loader, scheduler)
witness.sets_up()

step = 0
for _ in range(witness.EPOCHS):
    for batch in loader:
        step += 1
        witness.begins(step, batch["index"])
        accelerator.backward(witness.loss(model, batch["features"]))
        optimizer.step()
        witness.completes(step)
        scheduler.step()
        optimizer.zero_grad()
witness.finishes(net)
accelerator.end_training()
