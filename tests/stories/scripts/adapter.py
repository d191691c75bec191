"""A loop with its own checkpoints, and an adapter through which zrun has it save."""

from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader

from zrun.worker import SaveAdapter, SaveRequests

import witness  # isort: skip - after the libraries, so that standbys preload those


class Checkpoints(SaveAdapter):
    def save(self, step, *, force):
        if not force and step % witness.SAVE_STEPS:
            return None
        path = Path(f"checkpoint-{step}.pt")
        if witness.RANK == 0:
            torch.save({"step": step, "model": net.state_dict(), "optimizer": optimizer.state_dict()}, "partial.tmp")
            Path("partial.tmp").replace(path)
        return path


dist.init_process_group("gloo")
net = witness.network()
model = torch.nn.parallel.DistributedDataParallel(net, bucket_cap_mb=witness.BUCKET_MB)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
witness.sets_up()

done = max((int(path.stem.partition("-")[2]) for path in Path().glob("checkpoint-*.pt")), default=0)
if done:
    saved = torch.load(f"checkpoint-{done}.pt")
    net.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])

batches = [[step, step + witness.RANK + 1] for step in range(done, witness.STEPS)]
with SaveRequests(Checkpoints(), done, witness.STEPS) as requests:
    for step, batch in enumerate(DataLoader(witness.Samples(), batch_sampler=batches), done + 1):
        torch.manual_seed(step)
        witness.begins(step, batch["index"])
        optimizer.zero_grad()
        witness.loss(model, batch["features"]).backward()
        optimizer.step()
        witness.completes(step)
        requests.step_done(step)
witness.finishes(net)
dist.destroy_process_group()
