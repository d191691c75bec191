"""Adapts a user's sampler to a seekable order, and rejects samplers that cannot resume exactly.

*Seekable* means that any part of an epoch's order can be asked for, such as the 32 samples from position 6400 after a
resume. Every rank runs its own copy of the sampler and must get the same order.
"""

from array import array
from copy import deepcopy
from typing import Any, Final, NamedTuple

import torch
from torch.utils.data import BatchSampler, DistributedSampler

from zrun.core.diagnosis.script_errors import calls_script
from zrun.core.errors import UsageError
from zrun.state.data.sampler_state import has_state_dict
from zrun.state.data.seeding import sample_seed, seed_sample
from zrun.watch.objects.global_states import preserve_states

LARGE: Final = 5_000_000
"""Warn when an epoch has this many samples. Its order takes 8 bytes per sample on every rank."""
_PROTOCOL: Final = (
    "implement __len__ and indices(epoch, start, count, seed), which returns the indices at those positions"
)


def validate_sampler(sampler: Any) -> None:
    """Raise UsageError unless the sampler defines one global sample order."""
    if isinstance(sampler, DistributedSampler) or hasattr(sampler, "num_replicas"):
        raise UsageError(
            f"{type(sampler).__qualname__} distributes samples across ranks, which Loader already does",
            "remove it, and pass shuffle, seed and drop_last to Loader",
        )
    if isinstance(sampler, BatchSampler):
        raise UsageError("a batch sampler is not supported: Loader forms the batches", "pass the sampler that it wraps")
    if not hasattr(sampler, "__iter__") and not _is_seekable(sampler):
        raise UsageError(f"sampler is a {type(sampler).__qualname__}, which is not iterable", _PROTOCOL)


def epochs_of(sampler: Any, samples: int, seed: int) -> "SeekableOrder | MaterializedOrder":
    """Return the seekable order of `sampler` for a dataset of length `samples`."""
    return SeekableOrder(sampler, samples, seed) if _is_seekable(sampler) else MaterializedOrder(sampler, samples, seed)


def cost_warnings(sampler: Any, size: int) -> list[str]:
    """Return a warning if the sampler's order is expensive to store."""
    if _is_seekable(sampler) or size < LARGE:
        return []
    name = type(sampler).__qualname__
    order_mib = size * 8 // 2**20
    text = (
        f"{name} is iterated in full for each epoch and at each resume: {size:,} samples, {order_mib} MiB on "
        "every rank; implement indices(epoch, start, count, seed) to avoid this"
    )
    return [text]


def _is_seekable(sampler: Any) -> bool:
    return callable(getattr(sampler, "indices", None)) and hasattr(sampler, "__len__")


class SeekableOrder:
    """A sampler with `indices(epoch, start, count, seed)`: seeking costs nothing."""

    def __init__(self, sampler: Any, dataset_size: int, seed: int) -> None:
        self._sampler = sampler
        self._dataset_size = dataset_size
        self._seed = seed
        self.size = len(sampler)

    @calls_script
    def samples(self, epoch: int, start: int, count: int) -> list[int]:
        indices = [int(index) for index in self._sampler.indices(epoch, start, count, self._seed)]
        if len(indices) != count:
            raise UsageError(f"the sampler's indices({epoch}, {start}, {count}, …) returned {len(indices)} samples")
        _check_range(indices, self._dataset_size)
        return indices


class _DrawnEpoch(NamedTuple):
    epoch: int
    order: "array[int]"


class MaterializedOrder:
    """The order of an ordinary sampler, which is seeded from (seed, epoch) and iterated in full once per epoch.

    A stateful sampler would differ after a resume. The first epoch is therefore drawn twice, and the sampler is
    rejected if the orders differ, unless its state_dict() accounts for the difference.
    """

    def __init__(self, sampler: Any, dataset_size: int, seed: int) -> None:
        self._sampler = sampler
        self._dataset_size = dataset_size
        self._seed = seed

        initial = deepcopy(sampler.state_dict()) if has_state_dict(sampler) else None
        self._cached = _DrawnEpoch(0, self._draw(0))
        """The epoch that was drawn last, and its order."""
        if initial is not None:
            sampler.load_state_dict(initial)
        self.size = len(self._cached.order)
        if self._draw(0) != self._cached.order:
            raise UsageError(
                f"{type(sampler).__qualname__} yields different orders for the same epoch and seeds, so a "
                "resume would not be exact",
                f"give it state_dict() and load_state_dict(), or {_PROTOCOL}",
            )

    def state_dict(self) -> dict[str, Any]:
        """The order drawn last. It cannot be drawn again once the sampler has changed."""
        return {"epoch": self._cached.epoch, "order": torch.frombuffer(self._cached.order, dtype=torch.int64)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        # Allocate an array of int64 ("q"), and fill it through a tensor that shares its memory.
        order = array("q", [0]) * len(state["order"])
        torch.frombuffer(order, dtype=torch.int64).copy_(state["order"])
        self._cached = _DrawnEpoch(state["epoch"], order)

    def samples(self, epoch: int, start: int, count: int) -> list[int]:
        if self._cached.epoch != epoch:
            self._cached = _DrawnEpoch(epoch, self._draw(epoch))
            if len(self._cached.order) != self.size:
                raise UsageError(
                    f"{type(self._sampler).__qualname__} yielded {len(self._cached.order)} samples for epoch "
                    f"{epoch}, but {self.size} for epoch 0",
                    "make all epochs the same length, or use a stream (docs/reference/loader.md)",
                )
        return self._cached.order[start : start + count].tolist()

    def _draw(self, epoch: int) -> "array[int]":
        if callable(set_epoch := getattr(self._sampler, "set_epoch", None)):
            set_epoch(epoch)
        # No sample has the number -1, so the shuffle gets a seed of its own.
        seed = sample_seed(self._seed, epoch, -1)
        generator = getattr(self._sampler, "generator", None)
        if isinstance(generator, torch.Generator):
            generator.manual_seed(seed)

        # The sampler may draw from the global generators. Seed them for it, and then give the script its own back.
        with preserve_states():
            seed_sample(seed)
            try:
                indices = array("q", self._sampler)
            except TypeError as error:
                raise UsageError(f"{type(self._sampler).__qualname__} must yield integers: {error}") from error
        _check_range(indices, self._dataset_size)
        return indices


def _check_range(indices: "list[int] | array[int]", dataset_size: int) -> None:
    if indices and not (min(indices) >= 0 and max(indices) < dataset_size):
        raise UsageError(
            f"the sampler yields indices {min(indices)} to {max(indices)}, but the dataset has {dataset_size} samples"
        )
