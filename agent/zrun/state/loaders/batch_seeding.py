"""Seeds each batch of a torch DataLoader from (seed, epoch, indices), so that augmentation is the same after a resume.

The seed does not depend on earlier batches, on the model's random numbers or on the worker. For a stream, the batch
number replaces the indices.

The same hooks have a second use, which needs no seed: `skipping` lets a resume pass over batches without loading them.
"""

import functools
import hashlib
import struct
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from torch.utils.data import dataloader

from zrun.core.hooks.patches import acquire
from zrun.state.data.seeding import SeededRequest, seed_sample
from zrun.state.loaders import worker_pools
from zrun.watch.rank.context import current_rank
from zrun.watch.steps import reads
from zrun.watch.steps.read_listener import PassRecord, ReadListener


class BatchSeeder:
    """Seeds and skips the batches of every loader in the process. It seeds none until it has a seed.

    The hooks call `begin_pass`, and then `prepare` before and `request` after each time that torch's iterator takes
    indices from its sampler.
    """

    def __init__(self) -> None:
        self.seed: int | None = None
        self.epoch = 0
        self._skip_in_new_passes = 0
        """The argument of `skipping` while that is active."""
        self.skip_request_count = 0
        """Increases whenever an iterator is told to skip, so that a caller can see whether `skipping` had an effect."""
        self._pending_skips: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()

    def stop_seeding(self) -> None:
        self.seed = None

    def begin_epoch(self, seed: int, epoch: int) -> None:
        """Seed samplers and DataLoader workers from (seed, epoch), equally on all ranks."""
        self.seed = seed
        self.epoch = epoch
        seed_sample(_derive_seed(seed, epoch, "epoch"))

    @contextmanager
    def skipping(self, batches: int) -> Iterator[None]:
        """Make map-style passes that begin in this context skip their first `batches` without reading them."""
        self._skip_in_new_passes = batches
        try:
            yield
        finally:
            self._skip_in_new_passes = 0

    def begin_pass(self, original: Callable[..., None], iterator: Any, /, *args: Any, **kwargs: Any) -> None:
        """Wrap `__init__`, and `_reset` for persistent workers: note the batches to skip before any is prefetched."""
        original(iterator, *args, **kwargs)
        # Only a map-style dataset has indices that can be dropped. A stream's batches have to be read.
        if self._skip_in_new_passes and iterator._dataset_kind == dataloader._DatasetKind.Map:  # noqa: SLF001
            self._pending_skips[iterator] = self._skip_in_new_passes
            self.skip_request_count += 1

    def prepare(self, iterator: Any, record: PassRecord) -> None:
        """Have the first request of a pass skip the batches that were noted for it."""
        record.batches_to_skip = self._pending_skips.pop(iterator, 0)

    def request(self, iterator: Any, _record: PassRecord, index: Any) -> Any:
        """Seed this process for the indices, or return a request that seeds the worker."""
        if self.seed is None:
            return index
        is_stream = iterator._dataset_kind != dataloader._DatasetKind.Map  # noqa: SLF001 - they have no public names
        in_process = isinstance(iterator, dataloader._SingleProcessDataLoaderIter)  # noqa: SLF001
        key = iterator._num_yielded if is_stream else index  # noqa: SLF001
        seed = _derive_seed(self.seed, self.epoch, repr(key))

        if in_process:
            seed_sample(seed)
        elif isinstance(index, list) and not is_stream:
            worker_pools.note_seeded(iterator)
            # The list is copied, because it is pickled later and a sampler may reuse it. `own=False` seeds only the
            # worker's global generators, and not those that the dataset holds.
            return SeededRequest(list(index), seed, own=False)
        # Workers get no seed for a stream, or for a single index as with `batch_size=None`. Their generators then go on
        # from the previous batch.
        return index


@functools.cache
def get_seeder() -> BatchSeeder | None:
    """Install and return this process's seeder, or None if its hooks are off."""
    if (patches := acquire("batch-seeding")) is None:
        return None
    seeder = BatchSeeder()
    rank = current_rank()
    reads.listen(patches, rank, ReadListener(patches.guard, seeder.prepare, seeder.request))
    patches.around("_BaseDataLoaderIter.__init__", seeder.begin_pass)
    patches.around("_BaseDataLoaderIter._reset", seeder.begin_pass)
    return seeder


def _derive_seed(seed: int, epoch: int, key: str) -> int:
    packed = struct.pack("<qq", seed & 0x7FFFFFFFFFFFFFFF, epoch) + key.encode()
    return int.from_bytes(hashlib.blake2b(packed, digest_size=8, person=b"zrun-reads").digest(), "little")
