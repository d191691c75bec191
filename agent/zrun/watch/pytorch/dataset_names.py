"""Gives a loader's dataset a name that is the same in every attempt, so that a bad sample can be found again.

The name has the dataset's class, its length and whether it is shuffled, as in `ImageFolder/5000/shuffled`. A second
dataset of that class and length ends in `/2`. A Subset is named after the dataset inside it.
"""

import weakref
from typing import Any, Final

from torch.utils.data import DistributedSampler, RandomSampler, Subset, SubsetRandomSampler, WeightedRandomSampler

_MAX_WRAPPERS: Final = 6
"""How many nested samplers `shuffles` examines. A sampler that lies deeper counts as not shuffling."""
_RANDOM_SAMPLERS: Final = (RandomSampler, SubsetRandomSampler, WeightedRandomSampler)


class DatasetNames:
    """Knows the live datasets in the order of their first loaders, by which it numbers those that are alike."""

    def __init__(self) -> None:
        self._datasets: list[weakref.ref[Any]] = []

    def add(self, dataset: Any) -> None:
        self._remember(unwrap_subsets(dataset))

    def name(self, dataset: Any, sampler: Any) -> str:
        dataset = unwrap_subsets(dataset)
        parts = [type(dataset).__name__, _length(dataset)]
        if shuffles(sampler):
            parts.append("shuffled")
        if (number := self._number_of(dataset)) > 1:
            parts.append(number)
        return "/".join(map(str, parts)).replace(" ", "_")

    def _remember(self, dataset: Any) -> list[Any]:
        """Add a dataset unless it is known, and return all that are alive."""
        alive = [other for reference in self._datasets if (other := reference()) is not None]
        if not any(other is dataset for other in alive):
            alive.append(dataset)
        self._datasets = [weak_reference(other) for other in alive]
        return alive

    def _number_of(self, dataset: Any) -> int:
        """Number the live datasets that have the same class and length, from 1."""
        same_class = [other for other in self._remember(dataset) if type(other) is type(dataset)]
        alike = [id(other) for other in same_class if other is dataset or _length(other) == _length(dataset)]
        return alike.index(id(dataset)) + 1


def unwrap_subsets(dataset: Any) -> Any:
    """Return the dataset inside any Subset."""
    while isinstance(dataset, Subset):
        dataset = dataset.dataset
    return dataset


def innermost_index(dataset: Any, index: int) -> int:
    """Return which sample of `unwrap_subsets(dataset)` an index stands for."""
    while isinstance(dataset, Subset):
        index = int(dataset.indices[index])
        dataset = dataset.dataset
    return index


def _length(dataset: Any) -> int:
    try:
        return len(dataset)
    except Exception:  # a dataset needs no `__len__` if the script supplies the sampler
        return 0


def shuffles(sampler: Any) -> bool:
    """Return whether a sampler shuffles. Look through batch samplers and wrappers, which a resume may replace."""
    for _ in range(_MAX_WRAPPERS):
        if isinstance(sampler, DistributedSampler):
            return sampler.shuffle
        if isinstance(sampler, _RANDOM_SAMPLERS):
            return True
        attributes = getattr(sampler, "__dict__", {})
        sampler = attributes["batch_sampler"] if "batch_sampler" in attributes else attributes.get("sampler")
    return False


def weak_reference(value: object) -> Any:
    """Return a weak reference. A value that permits none counts as gone at once, so zrun never keeps it alive."""
    try:
        return weakref.ref(value)
    except TypeError:  # such as a list
        return _gone


def _gone() -> None:
    """Stands in for a weak reference to an object that is gone."""
