"""Saves and restores the copies of the weights that an optimizer keeps outside its `state`.

Such an optimizer updates its copies, and writes them to the model in each step. A restarted script has made them from
the untrained weights, so the first update after a resume would undo the whole training. copy_search.py finds them.

A tensor that has once equalled a weight is saved from then on, like the slow weights of Lookahead. The entries are
optional, and a checkpoint has them only for an optimizer that holds such tensors:

    copies/optimizer             value: which attributes are stored here, stored elsewhere, or created too late
    copies/optimizer/masters.3   shard: the tensor with that path, sharded like its weight

A copy that the checkpoint lacks is filled from the restored weight.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, Final

import torch

from zrun.core.guard import Guard
from zrun.core.strings.formatting import format_list
from zrun.formats.checkpoint.manifest import without_rank
from zrun.state.components.copy_search import CopySearch, HeldTensor, WeightMatch, location_of, plain_part, sample
from zrun.state.components.merged_values import sha
from zrun.state.tensors.reader import CheckpointReader
from zrun.watch.objects.digests import is_dense
from zrun.watch.objects.engines.adapter import Partition
from zrun.watch.objects.engines.segments import shards_of
from zrun.watch.objects.shards import Replication, Shard, is_sharded, make_shard
from zrun.watch.rank.context import RankContext

PREFIX: Final = "copies/"
_FIRST_LOOKS: Final = 8
"""Tensors without a certain match are compared again in these first looks, and then at each power of two."""


@dataclass
class ModelWeights:
    """The models' `parameters` by full name, and the flat `partitions` of their engines by the tensor's id."""

    parameters: Mapping[str, torch.Tensor]
    partitions: Mapping[int, Partition]

    @cached_property
    def tensors(self) -> list[torch.Tensor]:
        return [*self.parameters.values(), *(partition.tensor for partition in self.partitions.values())]

    @cached_property
    def names(self) -> dict[int, str]:
        return {id(parameter): name for name, parameter in self.parameters.items()}

    @cached_property
    def digest(self) -> str:
        """Changes if a path may stand for another weight."""
        return sha([list(self.parameters), len(self.partitions)])[:16]


class WeightCopies:
    """The copies of one optimizer and of those nested in it. Create it before a load changes the weights."""

    def __init__(self, optimizer: Any, weights: ModelWeights) -> None:
        self._optimizer = optimizer
        self._matches: dict[str, WeightMatch] = {}
        """By path. A match that is certain stays."""
        self._looks = 0
        self._initial_paths = {candidate.path for candidate in self._look(weights)}
        """Only these exist when a restarted script loads."""
        self._filled: list[HeldTensor] = []
        self._late_attributes: list[str] = []

    def _look(self, weights: ModelWeights) -> list[HeldTensor]:
        """Return the optimizer's current tensors, which it may have replaced, and look for new matches among them."""
        search = CopySearch(self._optimizer, weights.tensors)
        self._looks += 1
        if self._looks <= _FIRST_LOOKS or self._looks.bit_count() == 1:
            self._matches |= search.match(list(filter(self._is_open, search.candidates)))
        return search.candidates

    def _is_open(self, candidate: HeldTensor) -> bool:
        """Whether another comparison could show that it is a copy."""
        if candidate.path in self._matches:
            return not self._is_copy(candidate)
        # Among many single numbers, one may come to equal a weight by chance.
        return self._looks == 1 or candidate.local.numel() > 1

    def _is_copy(self, candidate: HeldTensor) -> bool:
        return candidate.path in self._matches and self._matches[candidate.path].is_certain

    def tensors(self, weights: ModelWeights) -> list[torch.Tensor]:
        """Return the tensors that a save takes for copies, or will once their values prove it. Waits for no device."""
        paths = self._initial_paths & self._matches.keys()
        candidates = CopySearch(self._optimizer, weights.tensors).candidates if paths else []
        return [candidate.tensor for candidate in candidates if candidate.path in paths]

    def _shards_of(self, name: str, candidate: HeldTensor, weights: ModelWeights) -> list[Shard]:
        """Place a copy like its weight, so that it loads on any number of ranks."""
        key = f"{PREFIX}{name}/{candidate.path}"
        weight = self._matches[candidate.path].weight if candidate.path in self._matches else None
        if (partition := weights.partitions.get(id(weight))) is not None:
            return [
                shard
                for segment in partition.segments
                for shard in shards_of(f"{key}/{weights.names[id(segment.parameter)]}", candidate.local, segment)
            ]
        if weight is not None and is_sharded(weight) and not is_sharded(candidate.tensor):
            shard = make_shard(key, weight, Replication.OWN)
            return [replace(shard, local=candidate.local.view(shard.local.shape), copies=Replication.OWN)]
        return [make_shard(key, candidate.tensor, Replication.OWN)]

    # Saving

    def save(self, name: str, weights: ModelWeights, shards: list[Shard], values: dict[str, Any]) -> None:
        """Add the copies that `shards` does not have yet, as from the optimizer's own state_dict()."""
        candidates = self._look(weights)
        if not candidates:
            return
        saved_locations = {location_of(shard.local) for shard in shards if is_dense(shard.local)}
        attributes: dict[str, set[str]] = {"here": set(), "elsewhere": set(), "late": set()}
        for candidate in filter(self._is_copy, candidates):
            if location_of(candidate.local) in saved_locations:
                attributes["elsewhere"].add(candidate.attribute)
            elif candidate.path in self._initial_paths:
                attributes["here"].add(candidate.attribute)
                shards += self._shards_of(name, candidate, weights)
            else:
                attributes["late"].add(candidate.attribute)
        values[PREFIX + name] = {"weights": weights.digest} | {key: sorted(names) for key, names in attributes.items()}

    # Loading

    def before_load(self, weights: ModelWeights) -> None:
        """Find the copies that the script has made since, while the weights still have their values."""
        self._initial_paths |= {candidate.path for candidate in self._look(weights)}

    def load(
        self, name: str, weights: ModelWeights, source: CheckpointReader, *, is_skipped: bool, restored: Collection[int]
    ) -> None:
        """Call it after the weights are loaded, and before the optimizer's own state, which may have the copies too.

        If the optimizer or a weight `is_skipped`, no saved copy is used. `restored` has the ids of the tensors that
        the checkpoint is known to restore in another way.
        """
        saved = source.values.get(PREFIX + name, {})
        candidates = CopySearch(self._optimizer, weights.tensors).candidates
        if is_skipped or not candidates or saved.get("weights") != weights.digest or _is_bound_to_ranks(name, source):
            saved = {"late": saved.get("late", [])}
        self._late_attributes = saved["late"]

        self._filled = []
        for candidate in candidates:
            shards = self._shards_of(name, candidate, weights) if candidate.attribute in saved.get("here", ()) else []
            is_elsewhere = candidate.attribute in saved.get("elsewhere", ()) or id(candidate.tensor) in restored
            if shards and all(_is_saved(shard, source) for shard in shards):
                for shard in shards:
                    source.start_fill(shard)
            elif self._is_copy(candidate) and not is_elsewhere:
                self._fill(candidate)
        source.finish()

    def _fill(self, candidate: HeldTensor) -> None:
        weight = self._weight_of(candidate)
        candidate.local.view(weight.shape).copy_(weight)
        self._filled.append(candidate)

    def _weight_of(self, candidate: HeldTensor) -> torch.Tensor:
        local = plain_part(self._matches[candidate.path].weight)
        assert local is not None, "it was compared"
        return local

    def describe_load(self, name: str) -> list[str]:
        """Return warnings about the copies that the finished load has not restored."""
        filled = self._filled
        self._filled = []
        warnings = []
        # The optimizer's own load_state_dict() may have overwritten them since.
        if filled and torch.equal(sample([copy.local for copy in filled]), sample(list(map(self._weight_of, filled)))):
            listed = _name_all(name, [copy.attribute for copy in filled])
            warnings.append(
                f"the checkpoint has no usable copies of the weights for {listed}, so zrun has filled them from the "
                "restored weights; any extra precision is lost"
            )
        elif self._late_attributes:
            warnings.append(
                f"the copies of the weights in {_name_all(name, self._late_attributes)} do not exist before the first "
                "update, so zrun cannot restore them; create them in the optimizer's constructor for an exact resume"
            )
        return warnings

    # A load by a framework

    def sample_copies(self, weights: ModelWeights) -> dict[str, list[float]]:
        """Return some values of each copy, by path."""
        copies = list(filter(self._is_copy, CopySearch(self._optimizer, weights.tensors).candidates))
        rows = sample([copy.local for copy in copies]).tolist()
        return {copy.path: row for copy, row in zip(copies, rows, strict=True)}

    def fill_stale(self, weights: ModelWeights, samples_before: Mapping[str, list[float]]) -> list[str]:
        """Fill the copies that a load has left as they were, if it has changed their weights. Return the warnings."""
        unchanged = {path for path, row in self.sample_copies(weights).items() if row == samples_before.get(path)}
        search = CopySearch(self._optimizer, weights.tensors)
        copies = [candidate for candidate in search.candidates if candidate.path in unchanged]
        if len(search.match(copies)) == len(copies):
            return []

        unfilled = []
        for copy in copies:
            weight = self._weight_of(copy)
            # An optimizer casts or moves a copy in order to update it. Any other may keep the initial weights.
            if (copy.local.dtype, copy.local.device) != (weight.dtype, weight.device):
                self._fill(copy)
            else:
                unfilled.append(copy.attribute)
        warnings = self.describe_load("optimizer")
        if unfilled:
            warnings.append(
                f"{_name_all('optimizer', unfilled)} kept the initial weights when the model's were loaded; if the "
                "optimizer writes them to the model, it undoes the training, so have its load_state_dict() renew them"
            )
        return warnings


@contextmanager
def following_load(rank: RankContext, model: torch.nn.Module, optimizers: Sequence[Any]) -> Iterator[None]:
    """Keep the master weights of existing optimizers in step, while a restarted framework loads its own checkpoint."""
    if rank.attempt == 1:
        yield
        return

    guard = Guard("the check of the optimizer's copies of the weights", rank.warn)
    followed = []
    with guard:
        for optimizer in optimizers:
            weights = ModelWeights(dict(model.named_parameters()), {})
            copies = WeightCopies(optimizer, weights)
            followed.append((copies, weights, copies.sample_copies(weights)))
    yield
    with guard:
        for copies, weights, samples in followed:
            for warning in copies.fill_stale(weights, samples):
                rank.warn(warning)


def _is_saved(shard: Shard, source: CheckpointReader) -> bool:
    if not source.has_tensor(shard.name):
        return False
    return (source.shape(shard.name), source.dtype(shard.name)) == (shard.shape, shard.local.dtype)


def _is_bound_to_ranks(name: str, source: CheckpointReader) -> bool:
    """Whether the number of ranks has changed, and each had other copies, as under ZeroRedundancyOptimizer."""
    keys = () if source.same_world else source.manifest.tensors
    return any(key.startswith(f"{PREFIX}{name}/") and without_rank(key) != key for key in keys)


def _name_all(name: str, attributes: Sequence[str]) -> str:
    paths = {f"{name}/{attribute}".replace("/inner:", ".").replace("/", ".") for attribute in attributes}
    return format_list(sorted(paths), 3)
