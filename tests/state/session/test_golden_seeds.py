"""Derived seeds and stored cursors never change, because a checkpoint of one release is resumed by the next.

The expected values were computed with 0.2.0.
"""

import json
import random
from zlib import crc32

import numpy as np
import pytest
import torch
import torch.distributed as dist
from tests.state.session.epoch_loops import attempt
from torch.utils.data import DataLoader, IterableDataset

from zrun.formats.checkpoint.directory import scan
from zrun.state.components.rng import seed_step
from zrun.state.data.seeding import GlobalSeeds, sample_seed
from zrun.state.loaders.batch_seeding import get_seeder
from zrun.worker import Loader, Session

pytestmark = [pytest.mark.forks, pytest.mark.filterwarnings("ignore:.*worker processes")]


@pytest.fixture(autouse=True)
def _destroy_group():
    yield
    if dist.is_initialized():
        dist.destroy_process_group()


def draw():
    return [random.getrandbits(16), int(torch.randint(1 << 16, ())), int(np.random.randint(1 << 16))]  # noqa: NPY002


class Samples:
    def __init__(self):
        self.generator = random.Random(1)

    def __len__(self):
        return 6

    def __getitem__(self, index):
        return torch.tensor([index, *draw(), self.generator.getrandbits(16)])

    def fingerprint(self):
        return "samples"


class Stream(IterableDataset):
    def __iter__(self):
        return self.stream(0, 0)

    def stream(self, _epoch, start):
        return (torch.tensor([index, *draw()]) for index in range(start, 6))

    def fingerprint(self):
        return "stream"


class Shuffle:
    def __iter__(self):
        return iter(random.sample(range(6), 6))


DATA = {
    "none": lambda: None,
    "Loader": lambda: Loader(Samples(), global_batch=2),
    "Loader with a sampler": lambda: Loader(Samples(), global_batch=2, sampler=Shuffle()),
    "Loader of a stream": lambda: Loader(Stream(), global_batch=2),
    "DataLoader": lambda: DataLoader(Samples(), 2, shuffle=True),
    "DataLoader with a worker": lambda: DataLoader(Samples(), 2, shuffle=True, num_workers=1),
    "DataLoader of a stream": lambda: DataLoader(Stream(), 2),
}
GOLDEN = {
    ("none", "steps", "derived"): (0x1046A99B, 0xA3A6BF43),
    ("none", "steps", "stream"): (0x1BCFDCCF, 0xA3A6BF43),
    ("Loader", "steps", "derived"): (0x0A027AFE, 0x86FDEEB3),
    ("Loader", "steps", "stream"): (0x4EF43A1D, 0x86FDEEB3),
    ("Loader", "epochs", "derived"): (0xF9DA7547, 0x867301B4),
    ("Loader", "epochs", "stream"): (0xF1F4B2D6, 0x867301B4),
    ("Loader with a sampler", "steps", "derived"): (0x15386589, 0xA3A4E096),
    ("Loader with a sampler", "steps", "stream"): (0x7FB2B4DE, 0xA3A4E096),
    ("Loader with a sampler", "epochs", "derived"): (0x6A664124, 0xA32A0F91),
    ("Loader with a sampler", "epochs", "stream"): (0x2C4CCBE6, 0xA32A0F91),
    ("Loader of a stream", "steps", "derived"): (0x9C71D1E2, 0xA535E757),
    ("Loader of a stream", "steps", "stream"): (0x61E17E24, 0xA535E757),
    ("DataLoader", "steps", "derived"): (0x03EF07C8, 0x387BCF32),
    ("DataLoader", "steps", "stream"): (0xC4649CCD, 0x387BCF32),
    ("DataLoader", "epochs", "derived"): (0x88E79FA2, 0x83C32279),
    ("DataLoader", "epochs", "stream"): (0x0D9D3C02, 0x83C32279),
    ("DataLoader with a worker", "steps", "derived"): (0x03EF07C8, 0x387BCF32),
    ("DataLoader with a worker", "steps", "stream"): (0xC4649CCD, 0x387BCF32),
    ("DataLoader with a worker", "epochs", "derived"): (0x88E79FA2, 0x83C32279),
    ("DataLoader with a worker", "epochs", "stream"): (0x0D9D3C02, 0x83C32279),
    ("DataLoader of a stream", "steps", "derived"): (0x3AED11F7, 0x4FE2E033),
    ("DataLoader of a stream", "steps", "stream"): (0x0EC7BCC1, 0x4FE2E033),
    ("DataLoader of a stream", "epochs", "derived"): (0x5C092B79, 0x38332155),
    ("DataLoader of a stream", "epochs", "stream"): (0xE74CC606, 0x38332155),
}


def train(folder, data, loop, rng):
    """Return checksums of everything that the script saw, and of the last checkpoint's cursor."""
    for seed in (random.seed, torch.manual_seed, np.random.seed):
        seed(3)
    seen = []
    with attempt(folder, rng=rng, seed=7, strict=False), Session(torch.nn.Identity(), data=DATA[data]()) as run:
        for _ in run.epochs(2) if loop == "epochs" else [0]:
            seen.append(draw())
            batches = run.batches() if loop == "epochs" else run.steps(7)
            seen.extend([torch.as_tensor(batch).tolist(), run.batch_id, draw()] for batch in batches)
    return tuple(crc32(json.dumps(one, sort_keys=True).encode()) for one in (seen, scan(folder)[0].manifest.cursor))


@pytest.mark.parametrize("case", GOLDEN, ids="-".join)
def test_a_session_draws_the_same_numbers_and_stores_the_same_cursor(tmp_path, monkeypatch, case):
    monkeypatch.delenv("ZRUN_JOB", raising=False)
    assert train(tmp_path, *case) == GOLDEN[case]


def test_seeds_of_samples_epochs_and_steps():
    assert [sample_seed(7, 1, 2), sample_seed(-1, -1, -5)] == [10263638631404480219, 9304317197077969688]
    GlobalSeeds(1, 2, 3).derive(4, 5).apply()
    assert draw() == [1571, 55037, 54148]
    seed_step(7, 1, 2)
    assert draw() == [43611, 13277, 13106]


def read_for_a_framework(workers):
    seeder = get_seeder()
    seeder.begin_epoch(7, 1)
    try:
        return [batch.tolist() for batch in DataLoader(Samples(), 3, shuffle=True, num_workers=workers)][1][0]
    finally:
        seeder.stop_seeding()


@pytest.mark.parametrize("workers", [0, 1])
def test_seeds_of_a_frameworks_reads(workers):
    assert read_for_a_framework(workers) == [5, 777, 43472, 43472, 52577]
