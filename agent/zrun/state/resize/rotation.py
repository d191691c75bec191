"""Rotates a loader's order for one epoch, so that a resume with another global batch can begin at a whole step.

Say that 320 samples are trained, and the new global batch is 48, so that a step begins at 336 but not at 320. `rotate`
then moves the order's last 16 samples to its front, which puts the first untrained sample at 336. Those 16 are still
trained if the loader has as much *padding*: samples from the front that it repeats at the end to even the shares.
"""

import copy
from collections.abc import Callable, Iterator
from itertools import chain, cycle, islice
from typing import Any

from torch.utils.data import BatchSampler

from zrun.core.hooks.patches import Patches, acquire
from zrun.state.data.loader_parts import unwrap
from zrun.state.resize.dealing import ROTATION_FEATURE, find_accelerate_dealer, find_batch_sampler


def rotate(loader: Any, offset: int) -> Patches | None:
    """Move the last `offset` samples of the loader's order to its front, until the returned hooks are removed."""
    patches = acquire(ROTATION_FEATURE)
    if patches is None:
        return None
    batch_sampler = find_batch_sampler(unwrap(loader))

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

    if find_accelerate_dealer(loader) is None:
        patches.around("DistributedSampler.__iter__", rotate_shares)
    else:
        patches.around("BatchSampler.__iter__", rotate_batches)
    return patches
