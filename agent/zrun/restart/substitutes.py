"""Chooses the sample that a batch gets in the place of a bad one, which has raised in an earlier attempt.

The substitute is another sample of the same batch, which therefore belongs to the same split and the same bucket of
lengths or shapes. If sample 7 is bad, the batch [3, 7, 9] becomes [3, 3, 9]. A batch without another sample gets the
*spare*, a readable sample that was reported along with the bad one.
"""

from typing import Any

from zrun.core.batches.bad_samples import BadSample
from zrun.watch.pytorch.dataset_names import innermost_index


def choose_substitute(
    dataset: Any,
    batch: list[int],
    position: int,
    good_positions: list[int],
    sample: BadSample,
    bad: dict[int, BadSample],
) -> int:
    """Return the index to read instead of `batch[position]`, which is the bad `sample`.

    `bad` has all bad samples of the dataset, by their indices below any wrappers such as `Subset`.
    """
    if not good_positions:
        return _choose_spare(dataset, batch[position], sample, bad)

    # Prefer the nearest good sample before the bad one: it had been read when the bad one raised.
    earlier_positions = [good_position for good_position in good_positions if good_position < position]
    return batch[max(earlier_positions, default=good_positions[-1])]


def _choose_spare(dataset: Any, index: int, sample: BadSample, bad: dict[int, BadSample]) -> int:
    """Return the substitute for the bad sample at `index`: its spare, or the next sample after that which is not `bad`.

    Without a spare, the search begins half a dataset away, because damaged files are often neighbours.
    """
    if sample.spare is not None and not hasattr(dataset, "__len__"):
        return sample.spare
    length = len(dataset)
    first = index + length // 2 if sample.spare is None else sample.spare
    candidates = ((first + offset) % length for offset in range(length))
    return next((candidate for candidate in candidates if innermost_index(dataset, candidate) not in bad), index)
