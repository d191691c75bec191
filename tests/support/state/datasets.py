"""Datasets and loaders that are hard to resume."""

import random

import numpy as np
import torch
from tests.state.cursor.loops import Rows
from torch.utils.data import DataLoader, Dataset


def loader_of(kind, **options):
    return DataLoader(kind(), 2, collate_fn=list, **options)


class Augmented(Rows):
    def __init__(self):
        super().__init__()
        self.generator = np.random.default_rng(0)

    def sample(self, worker):
        return super().sample(worker) + torch.rand(()).item() + random.random() + self.generator.random()


class Endless:
    """A loader of its own kind, which continues from one epoch to the next."""

    def __init__(self):
        self.generator = random.Random(0)

    def __iter__(self):
        return iter(self.generator.random, None)

    def state_dict(self):
        return {"generator": self.generator.getstate()}

    def load_state_dict(self, state):
        self.generator.setstate(state["generator"])


class Twenty(Dataset):
    def __len__(self):
        return 20


class OwnCursor(Twenty):
    def __init__(self):
        self.rows = list(range(100_000))
        self.cursor = 0

    def __getitem__(self, _index):
        self.cursor += 1
        return self.rows[self.cursor]
