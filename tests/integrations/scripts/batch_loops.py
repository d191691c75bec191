"""Loops over a DataLoader whose samples are their own indices. Writes what each step got, and the id that zrun showed."""

import json
import sys
from itertools import islice
from pathlib import Path

import torch
from torch.utils.data import BatchSampler, DataLoader, RandomSampler, Subset

torch.multiprocessing.set_start_method("fork")
torch.manual_seed(0)
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
loops, errors = {}, {}


def shown():
    context = sys.modules.get("zrun.watch.rank.context")
    return context and context.current_rank().heartbeat.batch()


def train(name, passes):
    for batches in passes:
        for batch in batches:
            loops.setdefault(name, []).append([shown(), batch.tolist()])
            model(batch.float().view(-1, 1)).sum().backward()
            optimizer.step()


def loader(**options):
    return DataLoader(range(12), 2, shuffle=True, **options)


def prefetched(batches):
    ready = None
    for batch in batches:
        if ready is not None:
            yield ready
        ready = batch
    yield ready


def in_threes(batches):
    batches = iter(batches)
    while some := list(islice(batches, 3)):
        yield torch.cat(some)


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(range(4))


class Corrupt:
    def __len__(self):
        return 9

    def __getitem__(self, index):
        if index == 5:
            raise ValueError("corrupt")
        return index


def refuse(_):
    raise ValueError("cannot collate")


train("plain", [loader(), loader()])
train("again", [DataLoader(range(12), 2)] * 2)
train("workers", [loader(num_workers=2, persistent_workers=True)] * 2)
train("unordered", [loader(num_workers=2, in_order=False)])
train("whole batches", [DataLoader(torch.arange(12), None, sampler=BatchSampler(RandomSampler(range(12)), 2, False))])
train("accumulated", [in_threes(loader())])
train("two loaders", [map(torch.cat, zip(loader(), loader(), strict=False))])
train("prefetched", [prefetched(loader())])
train("resumed", [islice(loader(), 1, None), islice(loader(num_workers=1), 2, None)])
train("stream", [DataLoader(Stream(), 2)])
if "accelerate" in sys.argv:
    from accelerate.data_loader import DataLoaderShard
    from tqdm.auto import tqdm

    train("progress bar", [islice(tqdm(loader(), disable=True), 1, None)])
    train("accelerate", [DataLoaderShard(range(12), batch_size=2, shuffle=True)] * 2)
    train("accelerate accumulated", [in_threes(DataLoaderShard(range(12), batch_size=2, num_workers=1))])

for name, failing in {
    "rank": DataLoader(Corrupt(), 4),
    "last of its batch": DataLoader(Corrupt(), 3),
    "worker": DataLoader(Corrupt(), 4, num_workers=1),
    "subset": DataLoader(Subset(Corrupt(), range(2, 9)), 4),
    "collate": DataLoader(range(4), 4, collate_fn=refuse),
}.items():
    try:
        list(failing)
    except ValueError as error:
        report = sys.modules.get("zrun.watch.errors.report")
        errors[name] = [shown(), report and report.describe(error).get("sample")]

Path("seen.json").write_text(json.dumps({"loops": loops, "errors": errors, "random": torch.rand(()).item()}))
