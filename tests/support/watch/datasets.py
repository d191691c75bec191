"""A dataset with one bad sample."""

import multiprocessing

import torch


class Ragged:
    """Sample 5 has another shape. It counts its reads in all processes."""

    def __init__(self):
        self.reads = multiprocessing.Value("i", 0)

    def __len__(self):
        return 12

    def __getitem__(self, index):
        self.reads.value += 1
        return torch.ones(2 if index == 5 else 1)
