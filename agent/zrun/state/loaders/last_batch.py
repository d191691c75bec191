"""Lets a resume check that it has arrived at the batch that was last trained on.

EpochReader keeps some values of each batch until the next, and saves their digest. A resume reads that batch again. If
its digest differs, the data depends on something that zrun has not restored.
"""

from typing import Any, Final

from zrun.state.loaders import resampling
from zrun.watch.objects import digests
from zrun.watch.rank.context import current_rank

MAX_VALUES: Final = 16
"""How many of a batch's tensors and other values go into its digest."""

BatchValues = list[tuple[Any, int]]
"""The values in a batch. Each tensor comes with its version counter, which shows an in-place change."""


def digest_of(values: BatchValues | None) -> int | None:
    """Return the digest of the last batch, or None if there is none or the step has changed it in place."""
    if values is None or any(digests.version_of(leaf) != version for leaf, version in values):
        return None

    total = 0
    for leaf, _ in values:
        sample = leaf
        if digests.is_dense(leaf):
            sample = digests.sample_of(leaf).cpu()
        total = digests.sampled_digest(sample, total)
    return total


def differs(values: BatchValues | None, saved_digest: int | None) -> bool:
    """Whether a digest was saved, and this batch does not have it."""
    return saved_digest not in {None, digest_of(values)}


def report_difference(*, has_workers: bool, is_stream: bool) -> None:
    hint = "Make the order of the samples depend only on a seed and on the epoch."
    if is_stream:
        hint = resampling.DIFFERS_HINT
    elif has_workers:
        hint = (
            "zrun restores only the random generators that it finds in loader workers. If just the augmentation "
            "depends on something else in them, such as a counter, no sample is repeated or lost."
        )
    current_rank().report_risk(
        "batch-differs",
        "after the resume, the training data differs from what an uninterrupted run would read",
        hint,
    )
