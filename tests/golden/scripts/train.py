"""A job with dropout, shuffling and a schedule: `train.py ddp|fsdp|stream|copies|epochs|trainer`.

It writes weights.json.
"""

import json
import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

from zrun.worker import Loader, Session

STEPS = 20
PREEMPTED_AT = {"stream": 9, "epochs": 12}.get(sys.argv[-1], 4)


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(4, 6), nn.Dropout(0.2), nn.Tanh(), nn.Linear(6, 2))
        self.calls = iter(range(1, STEPS + 1))

    def forward(self, inputs, labels):
        if os.environ.get("PREEMPT"):
            if next(self.calls) == PREEMPTED_AT:
                os.kill(os.getpid(), signal.SIGTERM)
            time.sleep(0.5)  # the job must still be running when the stop request arrives
        return {"loss": nn.functional.mse_loss(self.layers(inputs), labels)}


class Stream(torch.utils.data.IterableDataset):
    def __init__(self, samples):
        self.samples = samples
        self.position = 0

    def __iter__(self):
        while True:
            self.position += 1
            yield self.samples[self.position % len(self.samples)]

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


class Lookahead(torch.optim.AdamW):
    """Its state_dict() lacks the slow weights."""

    def __init__(self, parameters, lr):
        super().__init__(parameters, lr)
        self.slow = [weight.detach().clone() for weight in self.param_groups[0]["params"]]

    @torch.no_grad()
    def step(self):
        super().step()
        for weight, slow in zip(self.param_groups[0]["params"], self.slow, strict=True):
            if self.state[weight]["step"] % 7 == 0:
                weight.copy_(slow.lerp_(weight, 0.5))


def train_with_session(model, data, strategy):
    dist.init_process_group("gloo")
    if strategy == "fsdp":
        from torch.distributed.fsdp import fully_shard

        fully_shard(model, mesh=dist.init_device_mesh("cpu", (dist.get_world_size(),)))
    else:
        model = nn.parallel.DistributedDataParallel(model)
    optimizer_class = Lookahead if strategy == "copies" else torch.optim.AdamW
    optimizer = optimizer_class(model.parameters(), lr=0.05)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, STEPS)
    if strategy == "stream":
        loader = torch.utils.data.DataLoader(Stream(data), batch_size=8)
    else:
        loader = Loader(data, global_batch=8)
    with Session(model=model, optimizer=optimizer, scheduler=scheduler, data=loader) as run:
        for batch in run.steps(total=STEPS):
            (model(**batch)["loss"] * run.weight).backward()
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
            run.state["steps"] = run.state.get("steps", 0) + 1
        assert run.state["steps"] == STEPS


def train_in_epochs(model, data):
    """Each epoch begins with two draws, which a resume inside that epoch must repeat."""
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
    generator = torch.Generator().manual_seed(3)
    run = Session(model=model, optimizer=optimizer, data=Loader(data[:80], global_batch=8), generator=generator)
    for _ in run.epochs(STEPS // 10):
        shift = torch.rand(2) + torch.rand(2, generator=generator)
        for batch in run.batches():
            model(batch["inputs"], batch["labels"] + shift)["loss"].backward()
            optimizer.step()
            optimizer.zero_grad()


def train_with_trainer(model, data):
    from transformers import Trainer, TrainingArguments

    from zrun.integrations.hf import ZrunCallback

    args = TrainingArguments("out", max_steps=STEPS, learning_rate=0.05, use_cpu=True, report_to="none")
    Trainer(model=model, args=args, train_dataset=data, callbacks=[ZrunCallback()]).train()


def main(strategy):
    torch.manual_seed(7)  # a Session stores a seed other than 0
    model = Model()
    data = [{"inputs": torch.rand(4), "labels": torch.rand(2)} for _ in range(88)]
    if strategy == "trainer":
        train_with_trainer(model, data)
    elif strategy == "epochs":
        train_in_epochs(model, data)
    else:
        train_with_session(model, data, strategy)
    weights = torch.cat([(p.full_tensor() if strategy == "fsdp" else p).flatten() for p in model.parameters()])
    if os.environ["RANK"] == "0":
        Path("weights.json").write_text(json.dumps(weights.tolist()))


if __name__ == "__main__":
    main(sys.argv[1])
