"""Describes how a loader deals its samples out to the ranks, and rotates their order for one epoch.

The order is the same on any number of ranks if torch's DistributedSampler or Accelerate does the dealing. Of any other
loader, zrun knows only that each rank keeps its own order while the ranks stay the same.

This serves a resume with another global batch. `describe` names the order, such as "1000 with seed 0". If the old
and the new order have the same name, the epoch can continue at the same sample.

Say that 320 samples are trained, and the new global batch is 48, so that a step begins at 336 but not at 320. `rotate`
then moves the order's last 16 samples to its front, which puts the first untrained sample at 336. Those 16 are still
trained if the loader has as much *padding*: samples from the front that it repeats at the end to even the shares.

Accelerate's *dealer* is the object that splits the data among the ranks. The *base* is the DataLoader in any wrappers.
"""

import copy
from collections.abc import Callable, Iterator
from dataclasses import replace
from itertools import chain, cycle, islice
from typing import Any, Final

from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, IterableDataset, SequentialSampler

from zrun.core.hooks.patches import Patches, acquire, is_on
from zrun.state.data.passes import layers, length_of, unwrap
from zrun.state.resize.arithmetic import Batching
from zrun.watch.rank.context import current_rank

_FEATURE: Final = "sample-order"


def describe(loader: Any, replicas: int, accumulation: int, length: int | None) -> Batching:
    """Describe a loader of which each epoch reads `length` batches, for that many data-parallel `replicas`."""
    unknown = Batching(current_rank().world_size, replicas, accumulation, length, counts_samples=False)
    base = _find_base(loader)
    if base is None:
        return unknown

    dealer = _find_accelerate_dealer(loader)
    batch_sampler = _find_batch_sampler(base)
    if batch_sampler is None:
        return unknown

    sampler = batch_sampler.sampler
    # Find how many of the sampler's batches the ranks read at once. Whatever splits the data knows that better than
    # the caller. With Accelerate's `split_batches`, all ranks divide a single batch among them.
    if dealer is not None:
        replicas = 1 if dealer.split_batches else getattr(dealer, "num_processes", replicas)
    elif isinstance(sampler, DistributedSampler):
        replicas = sampler.num_replicas
    batch = batch_sampler.batch_size * replicas

    # The dealer is the dataset itself if Accelerate has wrapped a stream in an IterableDatasetShard.
    if dealer is base.dataset:
        batch = dealer.batch_size * replicas  # with split_batches, the loader's own size is already divided
        order = _name_stream(base, batch)
    elif isinstance(base.dataset, IterableDataset):
        order = _name_stream(base, batch_sampler.batch_size)
    else:
        order = _name_sampler(sampler)

    if dealer is None and not _is_split_known(base, sampler, replicas):
        order += f" on each of {replicas} ranks"  # so that the name differs on another number of ranks

    padding = 0
    # The padding is at the epoch's end, so it counts only if the training reads the loader up to there.
    if length is not None and length == length_of(loader) and is_on(_FEATURE):
        padding = _count_padding(dealer, batch_sampler, samples_read=length * batch)
    return replace(unknown, batch=batch, padding=padding, order=order, counts_samples=True)


def _is_split_known(base: Any, sampler: Any, replicas: int) -> bool:
    """Return whether a loader without a dealer would have the same order on another number of ranks."""
    if type(sampler) is DistributedSampler:
        return True
    if replicas != 1:
        return False  # the script splits the data in its own way

    # There is one rank now. On several, Accelerate would wrap the sampler in a dealer, and the sampler's saved state
    # would no longer be found at its old place. So the order carries over only if it does not depend on that state.
    needs_no_state = type(sampler) is SequentialSampler or type(sampler).__module__ == "accelerate.data_loader"
    return needs_no_state or isinstance(base.dataset, IterableDataset)


def _count_padding(dealer: Any, batch_sampler: Any, samples_read: int) -> int:
    """Return how many of the samples that all ranks read in an epoch are repeats."""
    sampler = batch_sampler.sampler
    if batch_sampler.drop_last:
        return 0
    if dealer is None and type(sampler) is DistributedSampler:
        return max(0, sampler.total_size - (length_of(sampler.dataset) or 0))
    # With `even_batches`, Accelerate fills up the last batch of every rank.
    if getattr(dealer, "even_batches", False) and type(batch_sampler) is BatchSampler:
        return samples_read - len(sampler)
    return 0


def needs_same_ranks(loader: Any) -> bool:
    """Return whether this is a stream that another number of ranks cannot continue at the same sample."""
    base = _find_base(loader)
    if base is None:
        return isinstance(loader, IterableDataset)
    if not isinstance(base.dataset, IterableDataset):
        return False

    dealer = _find_accelerate_dealer(loader)
    # Without a dealer, the script splits the stream. With several workers, the order depends on the batch size.
    return dealer is None or (dealer is base.dataset and base.num_workers > 1)


def _find_base(loader: Any) -> Any:
    """Return the DataLoader inside the loader's wrappers, or None if this is another kind of iterable."""
    if layers(loader) and isinstance(unwrap(loader), DataLoader):
        return unwrap(loader)
    return None


def _find_accelerate_dealer(loader: Any) -> Any:
    """Return the DataLoaderDispatcher, BatchSamplerShard or IterableDatasetShard, or None."""
    base = unwrap(loader)
    for part in (layers(loader)[-1], base.batch_sampler, base.dataset):
        if type(part).__module__ == "accelerate.data_loader" and "split_batches" in vars(part):
            return part
    return None


def _find_batch_sampler(base: Any) -> Any:
    """Return the sampler that cuts the order into batches of one size, or None."""
    batch_sampler = base.batch_sampler
    if type(batch_sampler).__module__ == "accelerate.data_loader":
        batch_sampler = batch_sampler.batch_sampler
    is_of_torch = type(batch_sampler).__module__.startswith(("torch.", "torchdata."))
    if isinstance(batch_sampler, BatchSampler) and is_of_torch:
        return batch_sampler
    return None


def _name_stream(base: Any, turn: int) -> str:
    """Name the order of a stream. Several workers take turns, each with `turn` samples."""
    if base.num_workers > 1:
        return f"stream of {base.num_workers} workers, {turn} at a time"
    return "stream"


def _name_sampler(sampler: Any) -> str:
    """Name the order of a sampler, so that equal names mean equal orders."""
    if type(sampler) is SequentialSampler:
        return f"{len(sampler)} in sequence"
    if type(sampler) is DistributedSampler:
        order = f"with seed {sampler.seed}" if sampler.shuffle else "in sequence"
        return f"{length_of(sampler.dataset)} {order}"
    # A sampler that groups by length has a batch size of its own.
    return f"{length_of(sampler)} from {type(sampler).__name__}, grouped by {getattr(sampler, 'batch_size', 1)}"


def rotate(loader: Any, offset: int) -> Patches | None:
    """Move the last `offset` samples of the loader's order to its front, until the returned hooks are removed."""
    patches = acquire(_FEATURE)
    if patches is None:
        return None
    batch_sampler = _find_batch_sampler(unwrap(loader))

    def rotate_batches(original: Callable[[Any], Iterator[Any]], instance: Any) -> Iterator[Any]:
        """Under Accelerate, the batch sampler yields the batches of all ranks. Join them, rotate, and cut again."""
        if instance is not batch_sampler:
            return original(instance)
        order = list(chain.from_iterable(original(instance)))
        return original(BatchSampler(order[-offset:] + order[:-offset], instance.batch_size, drop_last=False))

    def rotate_shares(original: Callable[[Any], Iterator[Any]], instance: Any) -> Iterator[Any]:
        """A DistributedSampler yields only this rank's share. Rotate the whole order, and take the share again.

        With an offset of 1, `a b c d e` becomes `e a b c d`, and is padded to `e a b c d e`. Rank 1 of 2 gets `a c e`.
        """
        if instance is not batch_sampler.sampler:
            return original(instance)
        # A copy of the sampler for a single rank yields the whole order, without padding.
        whole = copy.copy(instance)
        vars(whole).update(num_replicas=1, rank=0, num_samples=len(whole.dataset), total_size=len(whole.dataset))
        order = list(original(whole))
        padded = cycle(order[-offset:] + order[:-offset])
        return islice(padded, instance.rank, instance.total_size, instance.num_replicas)

    if _find_accelerate_dealer(loader) is None:
        patches.around("DistributedSampler.__iter__", rotate_shares)
    else:
        patches.around("BatchSampler.__iter__", rotate_batches)
    return patches
