"""The data position that checkpoints and snapshots store."""

from typing import Any, TypedDict


class DataLoaderFacts(TypedDict):
    """A position in a DataLoader is exact only while its `fingerprint` and `layout` stay the same."""

    fingerprint: str
    layout: list[int | None]
    length: int | None


class DataCursor(TypedDict, total=False):
    """The data position in a checkpoint or snapshot, as stored. It is empty if the Session has no data."""

    ordinal: int
    """The number of the last global batch that was consumed."""
    epoch: int
    """The epoch of the next batch."""
    job: str
    inherited: list[str]
    """The batches that `job` skips because the run that it started from had quarantined them."""
    # Of a Loader:
    offset: int
    seed: int
    data: dict[str, Any]
    """DataFacts."""
    # Of the script's own DataLoader:
    batch_index: int
    dataloader: DataLoaderFacts
    skip: list[str]
