"""What the cursor knows of Accelerate's wrappers around a DataLoader.

The *cursor* (cursor.py) returns a stream to its saved batch after a restart, which is called a *seek*.

Under a DataLoaderShard, each rank reads its own batches. Under a DataLoaderDispatcher, rank 0 reads for all ranks, so
one batch of the training may be a *round* of several reads. The cursor counts the reads of the inner loader, and has to
convert.
"""

from collections.abc import Mapping
from typing import Any, Final

import torch

from zrun.core.hooks.patches import Patches, acquire
from zrun.state.marks import packing
from zrun.watch.objects.digests import leaves

_PADDING_BYTES: Final = 8 << 20


def _is_accelerates(loader: Any, name: str) -> bool:
    return (type(loader).__module__, type(loader).__name__) == ("accelerate.data_loader", name)


def is_dispatcher(loader: Any) -> bool:
    """Return whether rank 0 reads this loader for all ranks."""
    return _is_accelerates(loader, "DataLoaderDispatcher")


def reads_per_batch(loader: Any, base: Any) -> int | None:
    """Return how many batches this rank reads from `base` for each batch of `loader`, or None if that is unknown."""
    if loader is base:
        return 1
    if getattr(loader, "skip_batches", 0):
        return None  # after `skip_first_batches`, the wrapper also reads batches that it does not yield
    if _is_accelerates(loader, "DataLoaderShard"):
        return 1
    if not is_dispatcher(loader):
        return None  # some other wrapper, such as the script's own prefetcher

    if loader.state.process_index:
        return 0  # a dispatcher reads only on rank 0
    if loader.split_batches or getattr(loader, "submesh_tp", None):
        return 1  # the ranks split one batch, or share it under tensor parallelism
    return int(loader.state.num_processes)  # one batch for each rank


def _sets_epoch(loader: Any) -> bool:
    return is_dispatcher(loader) or _is_accelerates(loader, "DataLoaderShard")


def set_epoch(loader: Any) -> None:
    """Tell the stream its epoch, as the wrapper does at the start of its pass."""
    if _sets_epoch(loader):
        loader.set_epoch(loader.iteration)


def omit_set_epoch(loader: Any, lifetime: Patches) -> None:
    """Suppress the wrapper's set_epoch(), which may rewind a stream, until the hooks in `lifetime` are removed."""
    if _sets_epoch(loader) and (patches := acquire("stream-epoch")) is not None:
        patches.around(f"{type(loader).__name__}.set_epoch", lambda _original, _epoch: None, on=loader)
        lifetime.on_remove(patches.remove)


class Padding:
    """The first samples of a pass, one for each rank, with which a dispatcher fills up the pass's last batch.

    After a seek, the dispatcher would take other samples. So it is given the saved ones as its first round, which the
    resume drops without training on it.

    While training, `add` collects the rows into `packed`, which is saved. After a seek, `as_round` returns them.
    """

    def __init__(self, ranks: int = 0, packed: list[str] | None = None) -> None:
        self.packed = packed or []
        self.missing_rows = ranks
        self._row_bytes = _PADDING_BYTES // max(ranks, 1)

    def add(self, batch: Any) -> None:
        """Take the missing rows from a batch of the first round."""
        rows = _first_rows(batch, self.missing_rows)
        count = next((len(leaf) for leaf in leaves(rows) if isinstance(leaf, torch.Tensor) and leaf.ndim), 0)
        if count and packing.fits(rows, count * self._row_bytes):
            self.packed.append(packing.pack(rows))
            self.missing_rows -= count
        else:
            # The batch has no tensors, or they are too large, so no padding is saved. After a seek, the dispatcher
            # then fills up the last batch with other samples.
            self.packed = []
            self.missing_rows = 0

    def as_round(self, reads: int) -> list[Any]:
        """Return the samples as `reads` batches. If they came from fewer, empty batches make up the number."""
        batches = [packing.unpack(text) for text in self.packed]
        if not batches:
            return []
        return batches + [_first_rows(batches[0], 0)] * (reads - len(batches))


def _first_rows(batch: Any, count: int) -> Any:
    if isinstance(batch, Mapping):
        return {key: _first_rows(value, count) for key, value in batch.items()}
    if isinstance(batch, (list, tuple)):
        return [_first_rows(value, count) for value in batch]
    return batch[:count] if isinstance(batch, torch.Tensor) and batch.ndim else batch
