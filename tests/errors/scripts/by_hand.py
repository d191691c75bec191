"""The parts of a hand-written loop, with or without Session."""

import task
import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler


def set_up():
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(task.WIDTH, 1))
    optimizer = torch.optim.AdamW(model.parameters())
    task.reach("setup")
    return model, optimizer, make_loader(task.training_set())


def make_loader(samples):
    # With this seed, the batches of an error in each epoch share no sample, which zrun would have to suspect.
    sampler = DistributedSampler(samples, seed=6)
    return DataLoader(samples, batch_size=task.BATCH, sampler=sampler)


def train_step(model, optimizer, batch, epoch, position):
    loss = model(batch["points"]).square().mean()
    task.reach_step(epoch, position, batch["labels"])
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()


@torch.no_grad()
def evaluate(model, epoch):
    model.eval()
    for batch in make_loader(task.evaluation_set()):
        loss = model(batch["points"]).square().mean()
        task.reach("evaluation", epoch, batch["labels"])
        dist.all_reduce(loss)
    model.train()
