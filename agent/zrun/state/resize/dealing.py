"""Describes how a loader deals its samples out to the ranks, for a resume with another global batch.

`describe` names the order of the samples, such as "1000 with seed 0". If the old and the new order have the same name,
the epoch can continue at the same sample.

The order is the same on any number of ranks if torch's DistributedSampler splits the data, or a *dealer*, which is
Accelerate's object for that. Of any other loader, zrun knows only that the order stays while the ranks stay the same.
"""

from dataclasses import replace
from typing import Any, Final

from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, IterableDataset, SequentialSampler

from zrun.core.hooks.patches import is_on
from zrun.state.data.loader_parts import length_of, unwrap, wrapper_chain_of
from zrun.state.resize.arithmetic import Batching
from zrun.watch.rank.context import current_rank

ROTATION_FEATURE: Final = "sample-order"


def describe(loader: Any, replicas: int, accumulation: int, length: int | None) -> Batching:
    """Describe a loader of which each epoch reads `length` batches, for that many data-parallel `replicas`."""
    unknown = Batching(current_rank().world_size, replicas, accumulation, length, counts_samples=False)
    data_loader = _find_data_loader(loader)
    if data_loader is None:
        return unknown

    dealer = find_accelerate_dealer(loader)
    batch_sampler = find_batch_sampler(data_loader)
    if batch_sampler is None:
        return unknown

    sampler = batch_sampler.sampler
    batches_at_once = _count_batches_at_once(dealer, sampler, replicas)
    samples_at_once = batch_sampler.batch_size * batches_at_once

    # The dealer is the dataset itself if Accelerate has wrapped a stream in an IterableDatasetShard.
    if dealer is data_loader.dataset:
        # Take the dealer's size, because with split_batches the loader's own is already divided.
        samples_at_once = dealer.batch_size * batches_at_once
        order = _name_stream(data_loader, samples_at_once)
    elif isinstance(data_loader.dataset, IterableDataset):
        order = _name_stream(data_loader, batch_sampler.batch_size)
    else:
        order = _name_sampler(sampler)

    if dealer is None and not _is_split_known(data_loader, sampler, batches_at_once):
        order += f" on each of {batches_at_once} ranks"  # so that the name differs on another number of ranks

    # *Padding* is the samples that a loader repeats at the epoch's end, to give all ranks equal shares. rotation.py can
    # put untrained samples in their place, but only if the training reads the loader up to there.
    padding = 0
    if length is not None and length == length_of(loader) and is_on(ROTATION_FEATURE):
        padding = _count_padding(dealer, batch_sampler, samples_read=length * samples_at_once)
    return replace(unknown, batch=samples_at_once, padding=padding, order=order, counts_samples=True)


def _count_batches_at_once(dealer: Any, sampler: Any, replicas: int) -> int:
    """Return how many batches the ranks read at once. That is `replicas`, unless what splits the data knows better."""
    if dealer is not None:
        # With `split_batches`, all ranks divide a single batch among them.
        return 1 if dealer.split_batches else getattr(dealer, "num_processes", replicas)
    if isinstance(sampler, DistributedSampler):
        return sampler.num_replicas
    return replicas


def _is_split_known(data_loader: Any, sampler: Any, replicas: int) -> bool:
    """Return whether a loader without a dealer would have the same order on another number of ranks."""
    if type(sampler) is DistributedSampler:
        return True
    if replicas != 1:
        return False  # the script splits the data in its own way

    # There is one rank now. On several, Accelerate would wrap the sampler in a dealer, and the sampler's saved state
    # would no longer be found at its old place. So the order carries over only if it does not depend on that state.
    needs_no_state = type(sampler) is SequentialSampler or type(sampler).__module__ == "accelerate.data_loader"
    return needs_no_state or isinstance(data_loader.dataset, IterableDataset)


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
    """Return whether this is a stream (IterableDataset) that continues at the same sample only on as many ranks."""
    data_loader = _find_data_loader(loader)
    if data_loader is None:
        return isinstance(loader, IterableDataset)
    if not isinstance(data_loader.dataset, IterableDataset):
        return False

    dealer = find_accelerate_dealer(loader)
    # Without a dealer, the script splits the stream in its own way. If the dealer wraps the dataset, several workers
    # take turns with a global batch each, so the order depends on that batch's size.
    return dealer is None or (dealer is data_loader.dataset and data_loader.num_workers > 1)


def _find_data_loader(loader: Any) -> Any:
    """Return the DataLoader inside the loader's wrappers, or None if this is another kind of iterable."""
    if wrapper_chain_of(loader) and isinstance(unwrap(loader), DataLoader):
        return unwrap(loader)
    return None


def find_accelerate_dealer(loader: Any) -> Any:
    """Return the DataLoaderDispatcher, BatchSamplerShard or IterableDatasetShard, or None."""
    data_loader = unwrap(loader)
    for part in (wrapper_chain_of(loader)[-1], data_loader.batch_sampler, data_loader.dataset):
        if type(part).__module__ == "accelerate.data_loader" and "split_batches" in vars(part):
            return part
    return None


def find_batch_sampler(data_loader: Any) -> Any:
    """Return torch's BatchSampler, or None for a custom one, whose batches may differ in size."""
    batch_sampler = data_loader.batch_sampler
    if type(batch_sampler).__module__ == "accelerate.data_loader":
        batch_sampler = batch_sampler.batch_sampler
    is_of_torch = type(batch_sampler).__module__.startswith(("torch.", "torchdata."))
    if isinstance(batch_sampler, BatchSampler) and is_of_torch:
        return batch_sampler
    return None


def _name_stream(data_loader: Any, turn: int) -> str:
    """Name the order of a stream. Several workers take turns, each with `turn` samples."""
    if data_loader.num_workers > 1:
        return f"stream of {data_loader.num_workers} workers, {turn} at a time"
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
