"""Takes digests of the weights that a script trains, compares them with a reference, and repairs them."""

import weakref
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from zrun.core.strings.formatting import format_list
from zrun.restart.verify import digests, live_objects
from zrun.restart.verify.digests import Digest, DigestComparison
from zrun.restart.verify.references import Reference
from zrun.watch.rank.context import RankContext

Tensors = Mapping[str, Any]


class Weights:
    """The parameters of a framework's model, by name. Without a model, those of the optimizers, by position."""

    def __init__(self, rank: RankContext) -> None:
        self.optimizers: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()
        """The optimizers that have stepped, with the number of each one's newest call."""
        self._rank = rank
        self._model: Callable[[], Any] | None = None

    @property
    def model(self) -> Any:
        return None if self._model is None else self._model()

    def use_model(self, model: Any) -> None:
        """Start over, with this model or with None."""
        self._model = None if model is None else weakref.ref(model)
        self.optimizers.clear()

    def trained(self) -> Tensors:
        """Return the parameters that are being trained."""
        if self.model is None:
            return self._parameters()
        return live_objects.weights_of(_index(self.model), trained_only=True)

    def engines(self) -> list[Any]:
        """Return the model's engines that own an optimizer."""
        adapters = () if self.model is None else _index(self.model).adapters.values()
        return [adapter.engine for adapter in adapters if adapter.optimizer() is not None]

    def take(self) -> Digest:
        return digests.take(self.trained())

    def is_copy_of_rank_zero(self) -> bool:
        model = self.model
        return bool(self._rank.rank and model is not None and _index(model).synced)

    def compare(self, reference: Reference) -> DigestComparison:
        """Compare the weights with those that training had continued from. The result is empty if it cannot."""
        if not reference.reliable or reference.named != (self.model is not None):
            return DigestComparison()
        expected = reference.saved | reference.changed
        parameters = self._parameters()
        live = digests.take(parameters, limit=None)
        result = digests.compare(expected, live, named=reference.named)
        if not reference.named and len(result.equal) < len(expected):  # other optimizers have not stepped yet
            parameters = live_objects.optimized([*self.optimizers, *live_objects.optimizers()])
            live = digests.take(parameters, limit=None)
            result = digests.compare(expected, live, named=False)
        different = dict(result.different)
        if reference.changed and not reference.named:
            # The forward pass may be what changed them, and it may have had another batch this time.
            # A swap for averaged weights differs from that by changing most tensors.
            swapped = 2 * len(reference.changed) > len(reference.saved)
            as_saved = set(digests.compare(reference.saved, live, named=False).equal if swapped else ())
            different = {old: new for old, new in different.items() if old not in reference.changed or old in as_saved}
        if different and not self.is_own(reference):
            replicated = self._replicated()
            different = {old: new for old, new in different.items() if id(parameters[new]) in replicated}
        if different and not reference.named:
            indexes = map(_index, live_objects.models())
            names = {id(tensor): name for index in indexes for name, tensor in index.parameters.items()}
            different = {old: names.get(id(parameters[new]), f"parameter {new}") for old, new in different.items()}
        return DigestComparison(
            result.equal, different, [*result.missing, *(result.different.keys() - different.keys())]
        )

    def is_own(self, reference: Reference) -> bool:
        return (reference.rank, reference.world_size) == (self._rank.rank, self._rank.world_size)

    def can_repair(self, names: Iterable[str]) -> bool:
        """Whether these are whole tensors that the optimizer updates directly. Engines keep shards or copies."""
        if (model := self.model) is None:
            return False
        index = _index(model)
        return not index.adapters and (self._rank.world_size == 1 or index.synced.issuperset(names))

    def repair(self, tensors: Tensors) -> None:
        """Copy each tensor into the trained parameter of its name and shape."""
        parameters = self.trained()
        for name, value in tensors.items():
            if name in parameters and parameters[name].shape == value.shape:
                parameters[name].detach().copy_(value)

    def _parameters(self) -> Tensors:
        model = self.model
        return live_objects.optimized(self.optimizers) if model is None else live_objects.weights_of(_index(model))

    def _replicated(self) -> set[int]:
        """Return the ids of the parameters that DDP keeps equal on all ranks."""
        indexes = map(_index, live_objects.models() if (model := self.model) is None else [model])
        return {id(index.parameters[name]) for index in indexes for name in index.synced}


def describe(result: DigestComparison) -> str:
    names = list(result.different.values())
    total = len(result.equal) + len(names) + len(result.missing)
    return f"{len(names)} of {total} tensors ({format_list(names, 4)})"


def _index(model: Any) -> Any:
    from zrun.restart.models.module import index_module

    return index_module(model)
