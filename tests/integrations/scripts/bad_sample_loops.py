"""Loops over datasets whose sample 5 cannot be read. It writes what each loop received, or reported, to seen.json."""

import json
import sys
from pathlib import Path

import torch
from torch.utils.data import DataLoader, IterableDataset, Subset

from zrun.watch.errors import report, samples

BAD = 5


class Rows:
    def __init__(self, bad=BAD):
        self.bad = bad

    def __len__(self):
        return 12

    def __getitem__(self, index):
        if index == self.bad:
            raise OSError("truncated")
        return index


class Batched(Rows):
    def __getitems__(self, indices):
        return [self[index] for index in indices]


class Lazy(Rows):
    def __getitem__(self, index):
        return index


class Ragged(Rows):
    """Each sample can be read, but those in `bad` have another shape."""

    def __getitem__(self, index):
        return torch.full((2 if index in self.bad else 1,), index)


class Validation(Rows):
    pass


class Labelled(Rows):
    pass


class Unlabelled(Rows):
    pass


class Stream(IterableDataset):
    def __iter__(self):
        return iter(range(12))


def decode(indices):
    if BAD in indices:
        raise OSError("truncated")
    return torch.tensor(indices)


def as_fatal(error):
    """Return the failed read that the rank would report if the error ended the script."""
    samples.run_deferred_tasks([error])
    return report.describe(error).get("failed_read")


def read(loader, *, trains):
    received = []
    try:
        for batch in loader:
            received.append(torch.as_tensor(batch).reshape(-1).tolist())
            if trains:
                model(torch.ones(1)).sum().backward()
                optimizer.step()
    except (OSError, RuntimeError) as error:
        return as_fatal(error)
    return received


def cycle(loader):
    while True:
        yield from loader


def validate_within_steps(train, place, every):
    """Nothing but the order of the reads shows that `validation` is not trained on."""
    validation = cycle(DataLoader(Validation(), 1))
    train = cycle(DataLoader(train, 1))

    def validate(here, step):
        if here == place and step % every == 0:
            next(validation)

    try:
        for step in range(12 * every):
            next(train)
            validate("before the forward", step)
            loss = model(torch.ones(1)).sum()
            validate("before the backward", step)
            loss.backward()
            validate("before the update", step)
            optimizer.step()
            validate("after the update", step)
    except OSError as error:
        return as_fatal(error) or {"is_training": False}
    return "the bad sample was replaced"


def validate_with_the_only_loader():
    validation = cycle(DataLoader(Validation(), 1))
    try:
        for _ in range(12):
            model(torch.ones(1)).sum().backward()
            optimizer.step()
            next(validation)
            model.eval()
            model.train()
    except OSError as error:
        return as_fatal(error) or {"is_training": False}
    return "the bad sample was replaced"


def read_together(first, second):
    pairs = zip(DataLoader(first, 2), cycle(DataLoader(second, 2)), strict=False)
    return read(map(torch.cat, pairs), trains=True)


if __name__ == "__main__":
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    rows, twin = Rows(), Rows(bad=None)
    seen = {"first batch": read(DataLoader(rows, 6), trains=True)}
    plain = DataLoader(rows, 4)
    seen["plain"] = read(plain, trains=True)
    seen["next epoch"] = read(plain, trains=True)
    seen["healthy twin"] = read(DataLoader(twin, 6), trains=False)
    seen["silent evaluation"] = read(DataLoader(rows, 6), trains=False)
    seen["the same loader evaluates"] = read(plain, trains=False)
    with torch.no_grad():
        seen["no_grad"] = read(DataLoader(Batched(), 6), trains=False)
    del plain
    seen["workers"] = read(DataLoader(rows, 4, num_workers=2), trains=True)
    seen["alone"] = read(DataLoader(rows, None, sampler=[4, 5, 6]), trains=True)
    seen["subset"] = read(DataLoader(Subset(rows, range(4, 8)), 2), trains=True)
    seen["batched"] = read(DataLoader(Subset(Batched(), range(1, 9)), 4), trains=True)
    seen["collated"] = read(DataLoader(Lazy(), 4, collate_fn=decode, num_workers=1), trains=True)
    if "several" in sys.argv:
        seen = {
            f"{type(train).__name__}, {place}, every {every}": validate_within_steps(train, place, every)
            for train in (Lazy(), Stream())
            for place in ("before the forward", "before the backward", "before the update", "after the update")
            for every in (1, 3)
        }
        seen["the only loader"] = validate_with_the_only_loader()
        seen["first of two"] = read_together(Labelled(), Lazy())
        seen["second of two"] = read_together(Lazy(), Unlabelled())
    if "ragged" in sys.argv:
        seen = {
            "in the middle": read(DataLoader(Ragged([5]), 4), trains=True),
            "first, in a worker": read(DataLoader(Ragged([4]), 4, num_workers=1), trains=True),
            "one of two": read(DataLoader(Ragged([5]), 2), trains=True),
            "two of four": read(DataLoader(Ragged([5, 6]), 4), trains=True),
        }
    for method in {"fork", "spawn", "forkserver"}.intersection(sys.argv):
        seen[method] = read(DataLoader(rows, 4, num_workers=1, multiprocessing_context=method), trains=True)
    Path("seen.json").write_text(json.dumps(seen))
