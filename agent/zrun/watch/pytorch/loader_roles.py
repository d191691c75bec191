"""Tells the loaders that a script trains on from those that it evaluates with, and names their datasets.

restart/bad_samples.py needs this, because it may replace a bad sample only in training data. A *pass* is one iteration
over a loader. Its PassRecord (steps/reads.py) knows an evaluation if gradients are off or the rank is in that phase.
Trainer and Lightning always declare the phase. A plain loop may give neither sign, so there the evidence is what
follows a read.

A *round* is the reads between two backward passes or updates. A loader is trained on if it is the only one in a round,
and a forward pass with gradients follows, but no `model.eval()`. Loaders that one `for` statement reads together, as
through `zip`, count as one. Any other round with several loaders proves nothing: one of them may be a validation set.

With the loaders A and B:

    read A, forward, backward                           A is trained on
    read A and B through one `zip`, forward, backward   both are
    read B, read A, forward, backward                   nothing is proved
    after some training, read B three times             B is taken for an evaluation

A loader's *lead* is the number of reads before the script first trains on a pass: 1, or more with a prefetcher. Its
*source* is a name for its dataset that is the same in every attempt.
"""

# ruff: noqa: SLF001 - the iterators of torch's loader have no public attributes

import dis
import inspect
import sys
import weakref
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any, Final

import torch
from torch.utils.data import DistributedSampler, RandomSampler, Subset, SubsetRandomSampler, WeightedRandomSampler

from zrun.watch.pytorch import backward_loss
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.optimizers import optimizer_steps_of
from zrun.watch.steps.reads import PassRecord
from zrun.watch.steps.training import StepSource, training_of

_USUAL_LEAD: Final = 3
"""The reads that may precede the training on a pass's first batch, until the loader has shown its own number."""
_MAX_WRAPPERS: Final = 6
_RANDOM_SAMPLERS: Final = (RandomSampler, SubsetRandomSampler, WeightedRandomSampler)


class LoaderRole(Enum):
    TRAINING = auto()
    UNKNOWN = auto()
    """Nothing speaks against training. This includes the batches that a resumed script reads only to skip them."""
    EVALUATION = auto()


@dataclass(eq=False)
class PassEvidence:
    """What is known about one pass over a map-style dataset."""

    source: str
    """Names the dataset by its class, its length and whether it is shuffled, as in `ImageFolder/5000/shuffled`."""
    sampler: Callable[[], object]
    """A weak reference, which identifies the loader."""
    follows_training: bool
    """The process had trained before the pass began."""
    reads: int = 0
    """The batches that it has handed out."""
    is_trained_on: bool = False
    loop: object = None
    """Identifies the `for` statement that reads it, if one does."""
    substitutes: set[int] = field(default_factory=set)
    """The indices that it has read in the place of bad samples."""


@dataclass(slots=True)
class _Trained:
    """The loader of a source that was last trained on."""

    sampler: Callable[[], object]
    lead: int
    """The fewest reads that have preceded the training in a pass."""


class LoaderRoles:
    """Follows a rank's loaders. Call `before_read` and `after_read` around each read, and ask `role_of` at any time.

    A round is judged only at the next read. For a plain loop over a new loader:

    1. `begin_pass` returns a PassEvidence, which the caller keeps and passes back as `current`. The role is UNKNOWN.
    2. After the first batch, `after_read` puts the pass into `_round`. The script then trains on that batch.
    3. Before the second batch, `before_read` sees that `_work` has grown. The pass was alone in its round, so its role
       becomes TRAINING, and `_trained` remembers the loader under its source, with a lead of 1.
    4. The loader's next pass is TRAINING from the start, for as long as it has read fewer batches than that lead.
       Beyond that, the script must have trained on it again.
    """

    def __init__(self, rank: RankContext) -> None:
        self._training = training_of(rank)
        self._steps = optimizer_steps_of(rank)
        self._backward = rank.part(backward_loss.BackwardLoss)
        self._datasets: list[weakref.ref[Any]] = []
        """The datasets inside any Subset, in the order of their first loaders."""
        self._loaders: weakref.WeakSet[Any] = weakref.WeakSet()
        self._trained: dict[str, _Trained] = {}
        self._round: dict[weakref.ref[Any], PassEvidence | None] = {}
        """The passes of the current round, by iterator. None stands for an exhausted one, or an IterableDataset."""

        # Earlier values of three counters. A change shows training, a forward pass or `model.eval()` since then.
        self._work_before_round = 0
        self._nodes_at_last_read = 0
        self._evaluations_at_last_read = 0

    def add_loader(self, loader: Any) -> None:
        self._loaders.add(loader)
        self._remember(innermost(loader.dataset))

    def begin_pass(self, batches: Any) -> PassEvidence:
        """Return the empty evidence for a new pass of the loader's iterator `batches`."""
        dataset = innermost(batches._dataset)
        parts = [type(dataset).__name__, _length(dataset)]
        if _shuffles(batches._index_sampler):
            parts.append("shuffled")
        if (number := self._number_of(dataset)) > 1:
            parts.append(number)
        source = "/".join(map(str, parts)).replace(" ", "_")
        return PassEvidence(source, _weakly(batches._index_sampler), follows_training=self._work() > 0)

    def _remember(self, dataset: Any) -> list[Any]:
        """Add a dataset unless it is known, and return all that are alive."""
        alive = [other for reference in self._datasets if (other := reference()) is not None]
        if not any(other is dataset for other in alive):
            alive.append(dataset)
        self._datasets = [_weakly(other) for other in alive]
        return alive

    def _number_of(self, dataset: Any) -> int:
        """Number the live datasets that have the same class and length, from 1."""
        same_class = [other for other in self._remember(dataset) if type(other) is type(dataset)]
        alike = [id(other) for other in same_class if other is dataset or _length(other) == _length(dataset)]
        return alike.index(id(dataset)) + 1

    def _work(self) -> int:
        """Return a count that grows with every backward pass and update."""
        return self._steps.calls + self._backward.passes

    def before_read(self, record: PassRecord) -> None:
        """End the round if the script has trained since it began, and note on which passes."""
        work = self._work()
        if work == self._work_before_round or not record.in_training_thread:
            return

        self._work_before_round = work
        passes = list(self._round.values())
        self._round.clear()
        # The usual step: the round's only pass is already known to be trained on.
        if len(passes) == 1 and passes[0] is not None and passes[0].is_trained_on:
            return

        loops = {None if evidence is None else evidence.loop for evidence in passes}
        is_one_loader = len(passes) == 1 or (len(loops) == 1 and None not in loops)
        has_forward = _autograd_nodes() != self._nodes_at_last_read
        has_evaluation = self._steps.evaluations != self._evaluations_at_last_read
        is_proof = is_one_loader and has_forward and not has_evaluation
        for evidence in passes:
            if evidence is not None and not evidence.is_trained_on and (is_proof or self._continues_training(evidence)):
                self._mark_trained(evidence)

    def _continues_training(self, current: PassEvidence) -> bool:
        """Return whether an earlier pass of the same loader was trained on."""
        trained = self._trained.get(current.source)
        sampler = current.sampler()
        return trained is not None and sampler is not None and trained.sampler() is sampler

    def _mark_trained(self, current: PassEvidence) -> None:
        current.is_trained_on = True
        known = self._trained.get(current.source)
        lead = current.reads if known is None else min(current.reads, known.lead)
        self._trained[current.source] = _Trained(current.sampler, lead)

    def after_read(self, batches: Any, record: PassRecord, current: PassEvidence | None, *, has_batch: bool) -> None:
        """Add a read of the iterator `batches` to the round. An IterableDataset has no `current` pass."""
        if not has_batch:
            current = None  # a prefetcher has yet to hand out its last batch, so it stays in the round
        if current is not None:
            current.reads += 1
        if not record.in_training_thread or record.is_evaluation:
            return
        # An iterator that is freed leaves the round, as after a peek with `next(iter(loader))`.
        self._round[weakref.ref(batches, self._leave_round)] = current
        self._nodes_at_last_read = _autograd_nodes()
        self._evaluations_at_last_read = self._steps.evaluations
        if current is not None and not current.is_trained_on:
            current.loop = _reading_loop()

    def _leave_round(self, iterator: weakref.ref[Any]) -> None:
        self._round.pop(iterator, None)

    def role_of(self, record: PassRecord, current: PassEvidence) -> LoaderRole:
        """Return what the batches that the pass reads now are for."""
        if record.is_evaluation:
            return LoaderRole.EVALUATION
        if self._training.source is StepSource.FRAMEWORK:
            if _is_in_callback():
                return LoaderRole.EVALUATION
            return LoaderRole.TRAINING if record.in_training_thread else LoaderRole.UNKNOWN

        if current.is_trained_on:
            return LoaderRole.TRAINING

        # Had the script trained on this pass, it would have done so within the loader's lead.
        trained = self._trained.get(current.source)
        if current.follows_training and current.reads >= (_USUAL_LEAD if trained is None else trained.lead):
            return LoaderRole.EVALUATION
        if trained is None:
            return LoaderRole.UNKNOWN
        # This dataset has been trained on. If that loader still exists, a second one over it is for evaluation.
        sampler = trained.sampler()
        is_other_loader = sampler is not None and sampler is not current.sampler()
        return LoaderRole.EVALUATION if is_other_loader else LoaderRole.TRAINING

    def may_start_training(self, batches: Any, record: PassRecord, current: PassEvidence) -> bool:
        """Return whether these are the first reads of the only loader that an optimizer can be meant for.

        That is the script's only loader, or the only one that shuffles.
        """
        if self._work() or current.reads >= _USUAL_LEAD or not record.in_training_thread:
            return False
        others = [loader for loader in self._loaders if loader.dataset is not batches._dataset]
        other_samplers = (loader._index_sampler for loader in others)
        alone_shuffles = _shuffles(batches._index_sampler) and not any(map(_shuffles, other_samplers))
        return alone_shuffles or not others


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
    """Return whether a sampler shuffles. Batch samplers and their wrappers are skipped, as a resume changes them."""
    for _ in range(_MAX_WRAPPERS):
        if isinstance(sampler, DistributedSampler):
            return sampler.shuffle
        if isinstance(sampler, _RANDOM_SAMPLERS):
            return True
        attributes = getattr(sampler, "__dict__", {})
        sampler = attributes["batch_sampler"] if "batch_sampler" in attributes else attributes.get("sampler")
    return False


def _autograd_nodes() -> int:
    """Return how many nodes this thread's forward passes have created."""
    return int(torch.autograd._get_sequence_nr())  # type: ignore[attr-defined]


def _reading_loop() -> object:
    """Return the place of the `for` statement that is reading a batch, or None if it is read by a call."""
    frame = sys._getframe(1)
    while frame.f_back is not None:
        code = frame.f_code
        is_iterator = code.co_flags & inspect.CO_GENERATOR or code.co_name == "__next__"
        if not is_iterator and not frame.f_globals.get("__name__", "").startswith("zrun."):
            break
        frame = frame.f_back
    is_for = frame.f_code.co_code[frame.f_lasti] == dis.opmap["FOR_ITER"]
    return (frame.f_code, frame.f_lasti) if is_for else None


def _is_in_callback() -> bool:
    """Return whether the read comes from a framework's callback.

    A framework reads its training data outside of its hooks, whose names all start with `on_`. Lightning's own loops
    begin their passes in methods with such names too, so those do not count.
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
