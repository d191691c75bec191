"""Reads numbered samples through zrun's Loader."""

from itertools import islice
from typing import Any

from torch.utils.data import Dataset

from zrun.state.data.loader import Loader
from zrun.state.data.shares import Share


class Numbers(Dataset[int]):
    def __init__(self, size: int) -> None:
        self.size = size
        self.read: list[int] = []

    def __len__(self) -> int:
        return self.size

    def __getitem__(self, index: int) -> int:
        self.read.append(index)
        return index


def attached(
    dataset: Any, rank: int = 0, world_size: int = 1, done: int = 0, skip: tuple[str, ...] = (), **options: Any
) -> Loader:
    loader = Loader(dataset, **options)
    loader.attach(rank, world_size, 3)
    loader.seek(done, skip)
    return loader


def take(loader: Loader, count: int) -> list[Share]:
    shares = iter(loader)
    found = list(islice(shares, count))
    shares.close()  # type: ignore[attr-defined]
    return found


def samples(share: Share) -> list[int]:
    """The real samples of a share, pads left out."""
    parts = share.data if isinstance(share.data, list) else [share.data]
    return [int(i) for part, w in zip(parts, share.part_weights, strict=True) if w for i in part]
