"""Takes digests of the weights that a script trains, compares them with a reference, and repairs them.

A *digest* has a few sampled values of each tensor, and a *reference* has the digests from one save. A false alarm can
end a healthy job, so a difference that may have a harmless cause counts as a tensor that could not be compared.
"""

import weakref
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from zrun.core.strings.formatting import format_list
from zrun.restart.verify import digests, live_objects
from zrun.restart.verify.digests import Digest, DigestComparison
from zrun.restart.verify.references import Reference
from zrun.watch.rank.context import RankContext

Tensors = Mapping[str, Any]
_Differences = dict[str, str]
"""Maps the key that a differing tensor has in the reference to its key among the live parameters."""


class Weights:
    """Finds the live weights of this rank for the verifier, without keeping any of them alive.

    A framework hands over its model, so its parameters are known by name. A plain loop shows zrun only its optimizers,
    each at its first step. Its parameters are therefore known by their position in those optimizers.
    """

    def __init__(self, rank: RankContext) -> None:
        self.optimizers: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()
        """The optimizers that have stepped, each with the number of its latest step() among the calls of all."""
        self.round_start_call = 0
        """An optimizer is still in use if it has made the step() call of this number, or a later one.

        If the optimizers A, B and A make the calls 7 to 9, it is 7, where A's latest round began. An optimizer that
        has not stepped in that whole round belongs to an earlier stage of the training.
        """
        self._rank = rank
        self._model: Callable[[], Any] | None = None

    @property
    def model(self) -> Any:
        return None if self._model is None else self._model()

    def use_model(self, model: Any) -> None:
        """Start over, with this model or with None."""
        self._model = None if model is None else weakref.ref(model)
        self.optimizers.clear()

    def trained_parameters(self) -> Tensors:
        if self.model is None:
            return self._parameters()
        return live_objects.weights_of(_index(self.model), trained_only=True)

    def optimizers_in_use(self) -> list[Any]:
        """Return the optimizers without those of an earlier stage of the training."""
        return [optimizer for optimizer, last_call in self.optimizers.items() if last_call >= self.round_start_call]

    def engines(self) -> list[Any]:
        """Return the model's engines, such as DeepSpeed's, that own an optimizer."""
        adapters = () if self.model is None else _index(self.model).adapters.values()
        return [adapter.engine for adapter in adapters if adapter.optimizer() is not None]

    def take_digest(self) -> Digest:
        return digests.take(self.trained_parameters())

    def is_copy_of_rank_zero(self) -> bool:
        """Whether this is not rank 0, and DDP keeps its model equal to that of rank 0."""
        model = self.model
        return bool(self._rank.rank and model is not None and _index(model).ddp_synced_parameters)

    def compare(self, reference: Reference) -> DigestComparison:
        """Compare the weights with those that training had continued from after the save.

        Those are `reference.saved`, overlaid with what the script had `changed` before its next update. The result is
        empty if the reference is unreliable, or if one side has names and the other only positions.
        """
        has_names = self.model is not None
        if not reference.reliable or reference.named != has_names:
            return DigestComparison()

        parameters, live_digest, comparison = self._sample_and_compare(reference)
        differences = comparison.different
        if reference.changed and not has_names:
            differences = _without_changes_by_forward_pass(differences, reference, live_digest)
        if differences and not self.is_own(reference):
            differences = self._only_replicated(differences, parameters)
        if differences and not has_names:
            differences = _with_readable_names(differences, parameters)

        inconclusive_keys = comparison.different.keys() - differences.keys()
        return DigestComparison(
            equal=comparison.equal, different=differences, missing=[*comparison.missing, *inconclusive_keys]
        )

    def find_with_values(self, differences: _Differences, entries: set[str]) -> _Differences:
        """Return those of `compare`'s differences whose live tensor has one of the digest's `entries`."""
        parameters = self._parameters()
        if self.model is None:
            parameters = live_objects.optimized_tensors([*self.optimizers, *live_objects.optimizers()])
        matching = {key: key for key, entry in digests.take(parameters, limit=None).items() if entry in entries}
        names = set((_with_readable_names(matching, parameters) if self.model is None else matching).values())
        return {key: name for key, name in differences.items() if name in names}

    def _sample_and_compare(self, reference: Reference) -> tuple[Tensors, Digest, DigestComparison]:
        """Return the live parameters, their digest, and how that compares with the reference."""
        expected_digest = reference.saved | reference.changed
        parameters = self._parameters()
        live_digest = digests.take(parameters, limit=None)
        comparison = digests.compare(expected_digest, live_digest, named=reference.named)

        if not reference.named and len(comparison.equal) < len(expected_digest):
            # The other tensors may belong to optimizers that have not stepped yet. The search for those is slow.
            parameters = live_objects.optimized_tensors([*self.optimizers, *live_objects.optimizers()])
            live_digest = digests.take(parameters, limit=None)
            comparison = digests.compare(expected_digest, live_digest, named=False)
        return parameters, live_digest, comparison

    def _only_replicated(self, differences: _Differences, parameters: Tensors) -> _Differences:
        """Keep only the replicated parameters, because another rank's reference says nothing of the rest."""
        replicated_ids = self._replicated()
        return {key: live_key for key, live_key in differences.items() if id(parameters[live_key]) in replicated_ids}

    def _replicated(self) -> set[int]:
        """Return the ids of the parameters that DDP keeps equal on all ranks."""
        model = self.model
        models = live_objects.models() if model is None else [model]
        return {id(index.parameters[name]) for index in map(_index, models) for name in index.ddp_synced_parameters}

    def is_own(self, reference: Reference) -> bool:
        """Whether this rank has recorded the reference, in a job of the same size."""
        return (reference.rank, reference.world_size) == (self._rank.rank, self._rank.world_size)

    def can_repair(self, names: Iterable[str]) -> bool:
        """Whether these are whole tensors that the optimizer updates directly. Engines keep shards or copies."""
        if (model := self.model) is None:
            return False
        index = _index(model)
        # Each engine has an adapter. With several ranks, only the parameters that DDP keeps equal are surely whole.
        return not index.adapters and (self._rank.world_size == 1 or index.ddp_synced_parameters.issuperset(names))

    def repair(self, tensors: Tensors) -> None:
        """Copy each tensor into the trained parameter of its name and shape."""
        parameters = self.trained_parameters()
        for name, value in tensors.items():
            if name in parameters and parameters[name].shape == value.shape:
                parameters[name].detach().copy_(value)

    def _parameters(self) -> Tensors:
        model = self.model
        return (
            live_objects.optimized_tensors(self.optimizers) if model is None else live_objects.weights_of(_index(model))
        )


def _without_changes_by_forward_pass(
    differences: _Differences, reference: Reference, live_digest: Digest
) -> _Differences:
    """Drop the tensors that a plain loop had changed between its save and its next update.

    The forward pass may have changed them, and it may have had another batch this time. But if most tensors had
    changed, the script has saved averaged weights and then swapped the trained ones back in. A tensor that still has
    its saved value is then a real difference.
    """
    unswapped_keys: set[str] = set()
    have_most_changed = 2 * len(reference.changed) > len(reference.saved)
    if have_most_changed:
        unswapped_keys = set(digests.compare(reference.saved, live_digest, named=False).equal)

    excused_keys = reference.changed.keys() - unswapped_keys
    return {key: live_key for key, live_key in differences.items() if key not in excused_keys}


def _with_readable_names(differences: _Differences, parameters: Tensors) -> _Differences:
    """For the message, replace each live position with the name that the parameter has in a model of the process."""
    names_by_id = {}
    for model in live_objects.models():
        for name, tensor in _index(model).parameters.items():
            names_by_id[id(tensor)] = name
    return {
        key: names_by_id.get(id(parameters[position]), f"parameter {position}") for key, position in differences.items()
    }


def describe(comparison: DigestComparison) -> str:
    """Return a phrase that counts and names the tensors that differ."""
    names = list(comparison.different.values())
    total = len(comparison.equal) + len(names) + len(comparison.missing)
    return f"{len(names)} of {total} tensors ({format_list(names, 4)})"


def _index(model: Any) -> Any:
    """Return the model's `ModuleIndex`."""
    from zrun.restart.models.module import index_module  # it imports torch

    return index_module(model)
