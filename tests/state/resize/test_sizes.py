"""Resizes with seeded random sizes, checked by the sample ids that torch's and Accelerate's real samplers yield."""

import json
import math
import random
from collections import Counter
from dataclasses import asdict, replace

import pytest
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler

from zrun.state.resize import dealing
from zrun.state.resize.arithmetic import Batching, SamplePosition, carry_over, count_uncertain
from zrun.state.resize.rotation import rotate


def of_torch(samples, ranks, rank, batch):
    return DataLoader(range(samples), batch, sampler=DistributedSampler(range(samples), ranks, rank))


def of_accelerate(samples, ranks, rank, batch):
    shard = pytest.importorskip("accelerate.data_loader").BatchSamplerShard
    order = random.Random(0).sample(range(samples), samples)
    return DataLoader(range(samples), batch_sampler=shard(BatchSampler(order, batch, False), ranks, rank))


def in_blocks(samples, ranks, rank, batch):
    share = samples // ranks
    return DataLoader(range(samples), batch, sampler=range(rank * share, (rank + 1) * share))


class Size:
    def __init__(self, make_loader, samples, generator):
        ranks = generator.randint(1, 6)
        batch = generator.randint(1, 5)
        self.loaders = [make_loader(samples, ranks, rank, batch) for rank in range(ranks)]
        described = dealing.describe(self.loaders[0], ranks, generator.randint(1, 3), len(self.loaders[0]))
        self.batching = Batching(**json.loads(json.dumps(asdict(described))) | {"ranks": ranks})
        self.steps = math.ceil(described.length / described.accumulation)

    def train(self, position, generator=None):
        """Return the samples and the position after a random number of steps, or after the rest of the epoch."""
        steps = self.steps - position.batches // self.batching.accumulation
        if generator is not None:
            steps = generator.randrange(steps)
        end = position.batches + steps * self.batching.accumulation

        trained = Counter()
        for loader in self.loaders:
            rotation = position.offset and rotate(loader, position.offset)
            for batch in list(loader.batch_sampler)[position.batches : end]:
                trained.update(batch)
            if rotation:
                rotation.remove()
        return trained, replace(position, step=position.step + steps, batches=end)


@pytest.mark.parametrize("make_loader", [of_torch, of_accelerate])
def test_each_remaining_sample_is_trained_once_apart_from_less_than_a_global_batch(make_loader):
    rotations = 0
    for seed in range(400):
        generator = random.Random(seed)
        samples = generator.randint(30, 200)
        size = Size(make_loader, samples, generator)
        trained, position = size.train(SamplePosition(size.batching, step=size.steps, epoch=1), generator)

        for _ in range(3):
            remaining = samples - position.samples
            size = Size(make_loader, samples, generator)
            position = carry_over(position, size.batching, None)
            rotations += position.offset > 0

            rest, end = size.train(position)
            assert set(trained + rest) == set(range(samples)), seed
            assert rest.total() - remaining < size.batching.global_batch, seed
            assert end.step == 2 * size.steps + position.shift, seed

            more, position = size.train(position, generator)
            trained += more
            assert carry_over(position, size.batching, None) == position, seed
    assert rotations > 20


def test_an_order_that_changes_repeats_and_omits_no_more_than_is_reported():
    for seed in range(400):
        generator = random.Random(seed)
        old = Size(in_blocks, 120, generator)
        new = Size(in_blocks, 120, generator)
        trained, saved = old.train(SamplePosition(old.batching), generator)
        position = carry_over(saved, new.batching, None)
        trained += new.train(position)[0]

        reported = count_uncertain(saved, position)
        assert 120 - len(trained) <= reported, seed
        assert trained.total() - len(trained) <= (reported or new.batching.global_batch - 1), seed


@pytest.mark.parametrize(("limit", "last_step"), [(60, 60), (40, 54), (200, 200)])
def test_max_steps_counts_samples_only_if_the_script_has_scaled_it(limit, last_step):
    saved = SamplePosition(Batching(2, 4, order="stream"), 60, step=42, batches=42)
    position = carry_over(saved, Batching(3, 6, order="stream"), limit)
    assert (position.step, position.batches, limit + position.shift) == (42, 28, last_step)
