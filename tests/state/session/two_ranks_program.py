"""Accelerate's loaders, and the checks of a DataLoader that compare ranks."""

import os
import random
import sys
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import numpy as np
import pytest
import torch
import torch._dynamo
import torch.distributed as dist
from accelerate import Accelerator, DataLoaderConfiguration
from accelerate.state import GradientState
from tests.state.forked import fork_ranks
from tests.state.session.epoch_loops import CrashError, attempt, wait_for_save
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

from zrun.core.errors import UsageError
from zrun.formats.checkpoint.directory import scan
from zrun.watch.rank.context import RankContext
from zrun.worker import Loader, Session

FOLDER = Path(sys.argv[1])


def train(options, *, session, crash_in=None):
    GradientState._reset_state()
    accelerator = Accelerator(
        cpu=True, gradient_accumulation_steps=2, dataloader_config=DataLoaderConfiguration(**options)
    )
    assert accelerator.num_processes == 2
    torch.manual_seed(0)
    loader = DataLoader(torch.randn(28, 2), 3, shuffle=True)
    model = nn.Sequential(nn.Linear(2, 4), nn.BatchNorm1d(4), nn.Dropout(0.3), nn.Linear(4, 1))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.1)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    model, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)
    run = SimpleNamespace(epochs=range, batches=lambda: loader, step=0)
    if session:
        run = Session(model=model, optimizer=optimizer, scheduler=scheduler, data=loader)
    for _ in run.epochs(3):
        model.train()
        for batch in run.batches():
            if run.step == crash_in:
                wait_for_save(run)
                raise CrashError
            with accelerator.accumulate(model):
                accelerator.backward(model(batch).square().mean())
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
        model.eval()
        with torch.no_grad():
            score = sum(accelerator.gather_for_metrics(model(batch)).sum().item() for batch in loader)
    return score, [one.tolist() for one in model.state_dict().values()]


class UnequalShard(IterableDataset):
    def set_epoch(self, epoch):
        self.start = 10 * epoch

    def __len__(self):
        return 3 + 2 * dist.get_rank()

    def __iter__(self):
        return iter(range(self.start, self.start + len(self)))


def check_unequal_shards():
    seen, size = [], len(UnequalShard())
    for total in (3, 7, 12):
        with (
            attempt(FOLDER / "unequal", allow_changed=["total_steps"], save_every_epochs=1, keep_last=9),
            Session(data=DataLoader(UnequalShard(), None)) as run,
        ):
            seen += run.steps(total)
    assert seen == [10 * (at // size) + at % size for at in range(12)]
    dist.barrier()
    assert sorted(one.manifest.step for one in scan(FOLDER / "unequal")) == [3, 5, 7, 10, 12]

    shard = UnequalShard()
    shard.set_epoch(0)
    run = Session(data=DataLoader(shard))
    with pytest.raises(UsageError, match="at different steps"):
        [list(run.batches()) for _ in run.epochs(1)]


class ShuffledShard(IterableDataset):
    """Endless. With an odd number of samples, the ranks reshuffle at different steps."""

    def __init__(self, shuffle):
        self.shuffle = shuffle

    def __iter__(self):
        while True:
            self.shuffle(order := list(range(131)))
            yield from order[dist.get_rank() :: 2]


def check_shared_shuffles(rank):
    loaders = {
        "python": lambda: DataLoader(ShuffledShard(lambda order: random.shuffle(order)), None),  # noqa: PLW0108 - hides the generator
        "numpy": lambda: DataLoader(range(131), None, sampler=ShuffledShard(np.random.shuffle)),
    }
    for name, make in loaders.items():
        for rng in ("derived", "stream"):
            seen = []
            for total in (70, 198):
                random.seed(0 if name == "python" else rank)
                np.random.seed(0 if name == "numpy" else rank)  # noqa: NPY002
                torch.manual_seed(rank)
                with attempt(FOLDER / name / rng, rng=rng, allow_changed=["total_steps"]), Session(data=make()) as run:
                    seen += run.steps(total)
            counts = torch.tensor(seen[: 3 * (66 - rank)]).bincount(minlength=131)
            dist.all_reduce(counts)
            assert counts.tolist() == [3] * 131, (name, rng)


def check_independent_models(rank):
    subgroup = nn.parallel.DistributedDataParallel(nn.Linear(1, 1), process_group=dist.new_subgroups(1)[0])
    for model in (subgroup, nn.Linear(1, 1 + rank)):
        seen = []
        for mesh in (None, dist.group.WORLD):
            loader = Loader(range(8), global_batch=8)
            with (
                attempt("", rng="derived", seed=1, strict=False),
                patch.object(RankContext, "warn") as warn,
                Session(model, data=loader, mesh=mesh) as run,
            ):
                seen += [(batch.tolist(), random.random()) for batch in run.steps(1)]
            assert ("mesh=" in str(warn.call_args_list)) == (rank == 0 and mesh is None)
        assert seen[0] == seen[1]


def act(rank):
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE="2", LOCAL_WORLD_SIZE="2", OMP_NUM_THREADS="1")
    for number, options in enumerate([{}, {"use_seedable_sampler": True}, {"dispatch_batches": True}]):
        for step in (4, 6, 10, None):  # during accumulation, after an epoch, and in an epoch's last batch
            with attempt(FOLDER / str(number), save_every_steps=1), suppress(CrashError):
                result = train(options, session=True, crash_in=step)
        assert result == train(options, session=False), options

    with pytest.raises(UsageError, match="different lengths"), Session(data=DataLoader(range(4 + rank))) as run:
        next(run.steps())
    loader = DataLoader(range(8), sampler=DistributedSampler(range(8)))
    mesh = dist.init_device_mesh("cpu", (2,), mesh_dim_names=("tp",))
    with pytest.raises(UsageError, match="one model replica"), Session(data=loader, mesh=mesh) as run:
        next(run.steps())
    check_unequal_shards()
    check_shared_shuffles(rank)
    check_independent_models(rank)


if __name__ == "__main__":
    sys.exit(any(fork_ranks(2, FOLDER, act)))
