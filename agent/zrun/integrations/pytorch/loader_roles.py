"""Tells the loaders that a script trains on from those that it evaluates with, and names their datasets.

Trainer and Lightning say when they evaluate. A plain loop may not, so there the evidence is what follows a read:
a batch is trained on if a backward pass or an update comes before the next read of any loader.
"""

# ruff: noqa: SLF001 - the iterators of torch's loader have no public attributes

import gc
import sys
import weakref
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, Final

import torch
from torch.utils.data import DistributedSampler, RandomSampler, Subset, SubsetRandomSampler, WeightedRandomSampler

from zrun.core.ipc.heartbeat import Phase
from zrun.integrations.pytorch import backward_loss
from zrun.training.sources.optimizers import optimizer_steps_of
from zrun.training.training import Source, training_of
from zrun.worker.rank.context import RankContext

_USUAL_LEAD: Final = 3
"""The reads that may precede the training on a pass's first batch, until the loader has shown its own number."""
_MAX_WRAPPERS: Final = 6
_RANDOM_SAMPLERS: Final = (RandomSampler, SubsetRandomSampler, WeightedRandomSampler)


class Role(Enum):
    TRAINING = auto()
    UNKNOWN = auto()
    """Nothing speaks against training. This includes the batches that a resumed script reads only to skip them."""
    EVALUATION = auto()


@dataclass(eq=False)
class Pass:
    """One pass of one iterator."""

    source: str
    sampler: Callable[[], object]
    """A weak reference, which identifies the loader."""
    follows_training: bool
    """The process had trained before the pass began."""
    reads: int = 0
    """The batches that it has handed out."""
    is_trained_on: bool = False


@dataclass(slots=True)
class _Trained:
    """The loader of a source that was last trained on."""

    sampler: Callable[[], object]
    lead: int
    """The fewest reads that have preceded the training in a pass."""


class LoaderRoles:
    """Follows a rank's loaders. Call `before_read` and `after_read` around each read, and ask `role_of` at any time."""

    def __init__(self, rank: RankContext) -> None:
        self._rank = rank
        self._training = training_of(rank)
        self._steps = optimizer_steps_of(rank)
        self._datasets: list[weakref.ref[Any]] = []
        """Those inside any Subset, in the order of their first loaders."""
        self._loaders: weakref.WeakSet[Any] = weakref.WeakSet()
        self._trained: dict[str, _Trained] = {}
        self._last_read: Callable[[], Pass | None] = _gone
        self._work_at_last_read = 0

    def add_loader(self, loader: Any) -> None:
        self._loaders.add(loader)
        self._remember(innermost(loader.dataset))

    def begin_pass(self, batches: Any) -> Pass:
        dataset = innermost(batches._dataset)
        parts = [type(dataset).__name__, _length(dataset)]
        if _shuffles(batches._index_sampler):
            parts.append("shuffled")
        if (number := self._number_of(dataset)) > 1:
            parts.append(number)
        source = "/".join(map(str, parts)).replace(" ", "_")
        return Pass(source, _weakly(batches._index_sampler), follows_training=self._work() > 0)

    def _remember(self, dataset: Any) -> list[Any]:
        """Add a dataset unless it is known, and return all that are alive."""
        alive = [one for reference in self._datasets if (one := reference()) is not None]
        if not any(one is dataset for one in alive):
            alive.append(dataset)
        self._datasets = [_weakly(one) for one in alive]
        return alive

    def _number_of(self, dataset: Any) -> int:
        """Number the live datasets that have the same class and length, from 1."""
        same_class = [one for one in self._remember(dataset) if type(one) is type(dataset)]
        alike = [id(one) for one in same_class if one is dataset or _length(one) == _length(dataset)]
        return alike.index(id(dataset)) + 1

    def _work(self) -> int:
        return self._steps.calls + backward_loss.count_passes()

    def before_read(self) -> None:
        """Note whether the batch that was read last has been trained on since."""
        last = self._last_read()
        if last is None or last.is_trained_on or self._work() == self._work_at_last_read:
            return
        last.is_trained_on = True
        known = self._trained.get(last.source)
        self._trained[last.source] = _Trained(
            last.sampler, last.reads if known is None else min(last.reads, known.lead)
        )

    def after_read(self, current: Pass, *, has_batch: bool) -> None:
        current.reads += has_batch
        if self._training.in_training_thread() and not self._is_evaluating():
            self._last_read = weakref.ref(current) if has_batch else _gone
            self._work_at_last_read = self._work()

    def _is_evaluating(self) -> bool:
        return not torch.is_grad_enabled() or self._rank.phase()[0] is Phase.EVAL

    def role_of(self, current: Pass) -> Role:
        """Return what the batches that the pass reads now are for."""
        if self._is_evaluating():
            return Role.EVALUATION
        if self._training.source is Source.FRAMEWORK:
            if _is_in_callback():
                return Role.EVALUATION
            return Role.TRAINING if self._training.in_training_thread() else Role.UNKNOWN
        if current.is_trained_on:
            return Role.TRAINING
        trained = self._trained.get(current.source)
        if current.follows_training and current.reads >= (_USUAL_LEAD if trained is None else trained.lead):
            return Role.EVALUATION
        if trained is None:
            return Role.UNKNOWN
        sampler = trained.sampler()
        is_other_loader = sampler is not None and sampler is not current.sampler()
        return Role.EVALUATION if is_other_loader else Role.TRAINING

    def is_start_of_training(self, current: Pass, batches: Any) -> bool:
        """Return whether these are the first reads of the only loader that an existing optimizer can be meant for.

        That is the script's only loader, or the only one that shuffles. It searches all objects, so it is slow.
        """
        if self._work() or current.reads >= _USUAL_LEAD or not self._training.in_training_thread():
            return False
        others = [loader for loader in self._loaders if loader.dataset is not batches._dataset]
        alone_shuffles = _shuffles(batches._index_sampler) and not any(_shuffles(one._index_sampler) for one in others)
        if others and not alone_shuffles:
            return False
        return any(issubclass(type(one), torch.optim.Optimizer) for one in gc.get_objects())


def innermost(dataset: Any) -> Any:
    """Return the dataset inside any Subset."""
    while isinstance(dataset, Subset):
        dataset = dataset.dataset
    return dataset


def innermost_index(dataset: Any, index: int) -> int:
    """Return which sample of `innermost(dataset)` an index stands for."""
    while isinstance(dataset, Subset):
        index = int(dataset.indices[index])
        dataset = dataset.dataset
    return index


def _length(dataset: Any) -> int:
    try:
        return len(dataset)
    except Exception:  # with a sampler of its own, it needs no length
        return 0


def _shuffles(sampler: Any) -> bool:
    """Look through batch samplers and their wrappers, which differ after a resume."""
    for _ in range(_MAX_WRAPPERS):
        if isinstance(sampler, DistributedSampler):
            return sampler.shuffle
        if isinstance(sampler, _RANDOM_SAMPLERS):
            return True
        held = getattr(sampler, "__dict__", {})
        sampler = held["batch_sampler"] if "batch_sampler" in held else held.get("sampler")
    return False


def _is_in_callback() -> bool:
    """A framework reads its training data outside of its hooks, whose names all start with `on_`.

    Lightning's loops have such methods too, and begin their passes there.
    """
    frame = sys._getframe(1)
    while frame.f_back is not None:
        module = frame.f_globals.get("__name__", "")
        if frame.f_code.co_name.startswith("on_") and ".loops." not in module and not module.startswith("zrun."):
            return True
        frame = frame.f_back
    return False


def _gone() -> None:
    """Stands in for a weak reference to an object that is gone."""


def _weakly(value: object) -> Any:
    try:
        return weakref.ref(value)
    except TypeError:  # such as a list
        return _gone
