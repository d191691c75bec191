"""Derives the id of a DataLoader's batch: from its indices, or in a stream from its position and its content."""

from typing import Any, Final, NamedTuple

from zrun.core.batches.batch_id import BatchId
from zrun.formats.batches.records import StreamBatch
from zrun.watch.objects import digests
from zrun.watch.objects.indices import describe_indices

last_digest: Final[dict[int, int | None]] = {}
"""Caches the digest of the latest stream batch under `id(batch)`, so that the data cursor need not compute it again."""


class NamedBatch(NamedTuple):
    """A batch's id, and what it is derived from."""

    id: BatchId
    name: str
    """The id as text."""
    samples: str = ""
    """The indices, as a list in JSON."""
    stream: StreamBatch | None = None


def name_indexed_batch(dataset: Any, indices: Any) -> NamedBatch | None:
    """Name a batch by its dataset's class and its indices. Return None if those are unknown, or not plain data."""
    if indices is None or (samples := describe_indices(indices)) is None:
        return None
    batch_id = BatchId.of_content(f"{type(dataset).__name__}{samples}")
    return NamedBatch(batch_id, str(batch_id), samples)


def name_stream_batch(number: int, batch: Any) -> NamedBatch:
    """Name the batch that torch's iterator has returned as the `number`-th of its pass. No device is read."""
    digest = digests.host_digest(batch)
    last_digest.clear()
    last_digest[id(batch)] = digest

    batch_id = BatchId.of_content(f"stream {number} {digest}")
    return NamedBatch(batch_id, str(batch_id), stream=StreamBatch(number, digest))
