"""The data position that checkpoints and snapshots store.

A Session reads either zrun's own Loader, whose order follows from a seed, or the script's DataLoader. Each stores some
keys of its own.
"""

from typing import Any, TypedDict


class DataLoaderFacts(TypedDict):
    """A position in a DataLoader is exact only while its `fingerprint` and `layout` stay the same."""

    fingerprint: str
    layout: list[int | None]
    """The world size, the number of data-parallel replicas and the length, and sometimes the workers and batch size."""
    length: int | None


class DataCursor(TypedDict, total=False):
    """The data position in a checkpoint or snapshot, as stored. It is empty if the Session has no data."""

    ordinal: int
    """The number of the last global batch that was consumed."""
    epoch: int
    """The epoch of the next batch."""
    job: str
    inherited: list[str]
    """The batches that `job` skips because the run that it started from had found them to be bad data."""
    # Of a Loader:
    offset: int
    """The position of the next sample in its epoch."""
    seed: int
    data: dict[str, Any]
    """The parameters that determine the order: a DataFacts of formats/batches/index.py."""
    # Of the script's own DataLoader:
    batch_index: int
    """The position of the next batch in its epoch, from 0."""
    dataloader: DataLoaderFacts
    skip: list[str]
    """The batches that are left out as bad data."""
