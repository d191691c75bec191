"""Finds the tensors in an optimizer's attributes that equal one of the model's weights, up to rounding.

Such a *copy* is typically a float32 master of a bfloat16 weight, or its twin in host memory. A *weight* is a parameter,
or a flat tensor of an engine such as FSDP1. Only this rank's parts are compared, at a few positions.

A tensor's *path* leads to it from the optimizer, as in `masters.3`. Its *attribute* is that path without the positions
in lists and dicts, so all tensors of `masters` have the same.
"""

import math
from collections import defaultdict
from collections.abc import Container, Iterator, Sequence
from types import SimpleNamespace
from typing import Any, Final, NamedTuple

import torch
from torch import nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader, Dataset

from zrun.restart.models.nested_optimizers import local_optimizer, with_nested
from zrun.restart.verify.digests import readable_part
from zrun.state.data.object_access import attributes_of, items_of
from zrun.watch.objects.shards import inner_tensors, local_of

_SAMPLES: Final = 16
"""How many of a tensor's values are compared with the weight's."""
_SPACING: Final = (math.sqrt(5) - 1) / 2
"""Irrational, so that the samples fall into different rows and columns of any matrix."""
_MAX_DEPTH: Final = 3
_MAX_ITEMS: Final = 1 << 16
_NOT_ENTERED: Final = (nn.Module, Optimizer, DataLoader, Dataset)


class HeldTensor(NamedTuple):
    """A floating-point tensor of the optimizer that has as many elements as some weight."""

    path: str
    attribute: str
    tensor: torch.Tensor
    local: torch.Tensor
    """This rank's part of it."""


class WeightMatch(NamedTuple):
    weight: torch.Tensor
    is_certain: bool
    """False if the values prove nothing. A buffer of zeros equals every bias that begins at zero."""


def plain_part(tensor: torch.Tensor) -> torch.Tensor | None:
    """Return this rank's values as a dense floating-point tensor, or None if they are empty or have another form."""
    parts = list(inner_tensors("", local_of(tensor)).values())
    return readable_part(parts[0]) if len(parts) == 1 else None


def location_of(local: torch.Tensor) -> tuple[torch.device, int, int]:
    """Return a key that all aliases of a dense tensor share."""
    return local.device, local.data_ptr(), local.numel()


class CopySearch:
    """One look at an optimizer and those nested in it. It waits for a device only in `match`."""

    def __init__(self, optimizer: Any, weights: Sequence[torch.Tensor]) -> None:
        optimizers = with_nested({"": optimizer})
        self._holders = {name: local_optimizer(holder) for name, holder in optimizers.items()}
        self._weight_ids = set(map(id, weights))
        self._weights: list[tuple[torch.Tensor, torch.Tensor]] = []
        """Each readable weight with its `plain_part`: the optimizer's own in its order, and then the others."""
        self.candidates: list[HeldTensor] = []

        # An ordinary optimizer holds no tensors besides its parameters and its `state`.
        if held := list(self._held_tensors()):
            groups = self._groups_of_weights()
            ordered = {id(weight): weight for group in (*groups, weights) for weight in group}.values()
            self._weights = [(weight, local) for weight in ordered if (local := plain_part(weight)) is not None]
            self.candidates = self._select(held, groups)

    # Listing the tensors

    def _held_tensors(self) -> Iterator[tuple[str, str, torch.Tensor]]:
        """Yield the path, the attribute and the tensor."""
        for name, holder in self._holders.items():
            attributes = attributes_of(holder)
            attributes.pop("state", None)
            attributes.pop("defaults", None)
            # The groups' other entries are saved as hyperparameters.
            attributes["param_groups"] = [group["params"] for group in attributes.get("param_groups", ())]
            packages = {_package_of(type(holder)), "types"}
            for key, value in attributes.items():
                path = f"{name}/{key}".removeprefix("/")
                # torchao has an inner optimizer for each parameter, so the position of that is dropped too.
                attribute = f"{name.rstrip('.0123456789')}/{key}".removeprefix("/")
                yield from self._tensors_in(value, path, attribute, packages, _MAX_DEPTH)

    def _tensors_in(
        self, value: Any, path: str, attribute: str, packages: Container[str], depth: int
    ) -> Iterator[tuple[str, str, torch.Tensor]]:
        """Enter containers, and one object of a class from these `packages`, such as a record for each parameter."""
        kind = type(value)
        if issubclass(kind, torch.Tensor):
            if id(value) not in self._weight_ids:
                yield path, attribute, value
        elif depth and issubclass(kind, (list, tuple, dict)):
            # A dict's keys may be tensors or ids, so positions stand for them.
            for position, (_, item) in enumerate(items_of(value, _MAX_ITEMS)):
                if id(item) not in self._weight_ids:
                    yield from self._tensors_in(item, f"{path}.{position}", attribute, packages, depth - 1)
        elif depth and _is_record(kind, packages):
            for key, member in attributes_of(value).items():
                yield from self._tensors_in(member, f"{path}.{key}", f"{attribute}.{key}", (), depth - 1)

    def _groups_of_weights(self) -> list[list[torch.Tensor]]:
        groups = (group for holder in self._holders.values() for group in getattr(holder, "param_groups", ()))
        return [[member for member in group["params"] if id(member) in self._weight_ids] for group in groups]

    def _select(self, held: list[tuple[str, str, torch.Tensor]], groups: list[list[torch.Tensor]]) -> list[HeldTensor]:
        """Return the tensors that may be copies, each once. One that concatenates several weights is split."""
        sizes = {id(weight): local.numel() for weight, local in self._weights}
        single_sizes = set(sizes.values())
        all_trained = [weight for weight, _ in self._weights if weight.requires_grad]
        concatenations = [
            [sizes[id(weight)] for weight in group if id(weight) in sizes] for group in (*groups, all_trained)
        ]

        weight_storages = {local.untyped_storage().data_ptr() for _, local in self._weights}
        candidates: dict[object, HeldTensor] = {}
        for path, attribute, tensor in held:
            local = plain_part(tensor)
            if local is None or local.untyped_storage().data_ptr() in weight_storages:
                continue
            if local.numel() in single_sizes:
                candidates.setdefault(location_of(local), HeldTensor(path, attribute, tensor, local))
            elif local.dim() == 1:
                parts = next((parts for parts in concatenations if sum(parts) == local.numel()), None)
                for position, part in enumerate(local.split_with_sizes(parts) if parts else ()):
                    candidates.setdefault(location_of(part), HeldTensor(f"{path}.{position}", attribute, part, part))
        return list(candidates.values())

    # Comparing them with the weights

    def match(self, candidates: Sequence[HeldTensor]) -> dict[str, WeightMatch]:
        """Return, by path, the weight that each candidate equals, if there is one."""
        if not candidates:
            return {}
        # The weights are read first. That also completes a copy to the host that the optimizer has only queued.
        weight_samples = sample([local for _, local in self._weights])
        tolerances = torch.tensor([torch.finfo(local.dtype).eps for _, local in self._weights], device="cpu")
        indices_by_size = defaultdict(list)
        for index, (_, local) in enumerate(self._weights):
            indices_by_size[local.numel()].append(index)

        matches = {}
        previous_index: dict[str, int] = {}
        for candidate, values in zip(candidates, sample([held.local for held in candidates]), strict=True):
            local = candidate.local
            indices = [
                index
                for index in indices_by_size[local.numel()]
                if local.dim() == 1 or local.shape == self._weights[index][1].shape
            ]
            are_equal = _are_close(values, weight_samples[indices], tolerances[indices], local.dtype)
            equal = [index for index, is_equal in zip(indices, are_equal, strict=True) if is_equal]
            if equal:
                # Several weights may begin with the same values. An attribute has its copies in the weights' order.
                after = previous_index.get(candidate.attribute, -1)
                index = next((index for index in equal if index > after), equal[0])
                previous_index[candidate.attribute] = index
                is_certain = bool(((values != 0) & (values != 1)).any())
                matches[candidate.path] = WeightMatch(self._weights[index][0], is_certain)
        return _with_evidence_of_attributes(candidates, matches)


def _with_evidence_of_attributes(
    candidates: Sequence[HeldTensor], matches: dict[str, WeightMatch]
) -> dict[str, WeightMatch]:
    """Make all matches of an attribute certain if one is, and if each of its tensors has a match."""
    mixed = {held.attribute for held in candidates if held.path not in matches}
    proven = {held.attribute for held in candidates if held.attribute not in mixed and matches[held.path].is_certain}
    return matches | {
        held.path: WeightMatch(matches[held.path].weight, True) for held in candidates if held.attribute in proven
    }


def sample(tensors: Sequence[torch.Tensor]) -> torch.Tensor:
    """Return a row of values on the host for each tensor. The positions depend only on its number of elements."""
    fractions = (torch.arange(_SAMPLES, dtype=torch.float64, device="cpu") + 0.5) * _SPACING % 1
    positions: dict[tuple[torch.device, int], torch.Tensor] = {}
    rows: defaultdict[object, dict[int, torch.Tensor]] = defaultdict(dict)
    for index, tensor in enumerate(tensors):
        key = (tensor.device, tensor.numel())
        if key not in positions:
            positions[key] = (fractions * tensor.numel()).long().to(tensor.device)
        rows[tensor.device, tensor.dtype][index] = tensor.take(positions[key])

    samples = torch.empty(len(tensors), _SAMPLES, dtype=torch.float64, device="cpu")
    for group in rows.values():
        samples[list(group)] = torch.stack(list(group.values())).cpu().double()
    return samples


def _are_close(values: torch.Tensor, rows: torch.Tensor, tolerances: torch.Tensor, dtype: torch.dtype) -> list[bool]:
    """Compare `values` with each row, up to one unit in the last place of the coarser dtype."""
    relative = tolerances.clamp(min=torch.finfo(dtype).eps)[:, None]
    # Below its smallest normal number, float16 has a fixed spacing.
    limits = relative * rows.abs().clamp(min=torch.finfo(torch.float16).smallest_normal)
    return ((rows - values).abs() <= limits).all(dim=1).tolist()


def _package_of(kind: type) -> str:
    return str(kind.__module__).partition(".")[0]


def _is_record(kind: type, packages: Container[str]) -> bool:
    if _package_of(kind) == "types":
        return "types" in packages and kind is SimpleNamespace
    return _package_of(kind) in packages and not issubclass(kind, _NOT_ENTERED)
