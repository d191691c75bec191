"""Measures what it costs that loader workers report their generators with each batch.

Reads tiny batches through one worker, in pairs of passes without and with the reports. Each sample draws from torch's,
Python's and NumPy's global generators, so all three are sent. Prints the added CPU time per batch in the rank and in
the worker, and the size of a worker's state.

    python benchmarks/loader_workers.py [--pairs 5] [--batches 5000]
"""

import argparse
import random
import resource
import statistics
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader, Dataset

from zrun.state.data import worker_generators
from zrun.state.loaders.worker_pools import get_follower


class Noise(Dataset[float]):
    def __init__(self, length: int) -> None:
        self.length = length

    def __len__(self) -> int:
        return self.length

    def __getitem__(self, index: int) -> float:
        return torch.rand(()).item() + random.random() + np.random.rand()  # noqa: NPY002


def cpu_seconds(who: int) -> float:
    usage = resource.getrusage(who)
    return usage.ru_utime + usage.ru_stime


def read(batches: int, *, followed: bool) -> list[float]:
    """Return the milliseconds per batch in the rank and in the worker."""
    # RUSAGE_CHILDREN would miss the child of a fork server.
    loader: DataLoader[Any] = DataLoader(Noise(batches), num_workers=1, collate_fn=list, multiprocessing_context="fork")
    if followed and (follower := get_follower()) is not None:
        follower.follow(loader)
    before = {who: cpu_seconds(who) for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN)}
    for _ in loader:
        pass
    return [1000 * (cpu_seconds(who) - start) / batches for who, start in before.items()]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--pairs", type=int, default=5)
    parser.add_argument("--batches", type=int, default=5000)
    options = parser.parse_args()
    pairs = [[read(options.batches, followed=followed) for followed in (False, True)] for _ in range(options.pairs)]
    for column, name in enumerate(("rank", "worker")):
        added = [followed[column] - plain[column] for plain, followed in pairs]
        print(f"{name}: {statistics.median(added):.3f} ms more per batch ({min(added):.3f} to {max(added):.3f})")
    size = sum(len(worker_generators.read(one).words) for one in worker_generators.find({}).values())
    print(f"state: {size} bytes per worker")


if __name__ == "__main__":
    main()
