"""Tells whether a value that the script saves holds weights, an optimizer's state or both. Reads no tensor's data.

Weights are recognized by the shapes of the trained tensors, which a copy on the host or in another dtype has too. Under
FSDP1 and ZeRO-3, the optimizer has only flat shards, so there the number of elements decides.

An optimizer's state is recognized by its `param_groups`. safetensors can store no such list, so the names that the live
optimizer gives its tensors count too, as in `state.0.exp_avg`.

This module does not import torch, and recognizes torch's objects by their attributes.
"""

import math
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, is_dataclass
from itertools import islice
from types import SimpleNamespace
from typing import Any, Final

from zrun.formats.script_saves.file_types import Holds
from zrun.restart.verify.live_objects import local_part, optimized_tensors

Shape = tuple[int, ...]

_MAX_VALUES: Final = 100_000
"""The most nested values that are looked at. Of a dict that would exceed this, only the first names are."""
_FIRST_NAMES: Final = 100


@dataclass(frozen=True, slots=True)
class Trained:
    """What a rank's optimizers update."""

    shapes: set[Shape]
    flat_elements: int | None = None
    """The size of this rank's shards, if they have lost the shapes of the weights."""
    state_names: set[frozenset[str]] = field(default_factory=set)
    """The names of the tensors that an optimizer keeps for a parameter, such as {"exp_avg", "exp_avg_sq"}."""


def describe_trained(optimizers: Sequence[Any]) -> Trained | None:
    """Return None if these optimizers show no parameters."""
    parameters = optimized_tensors(optimizers).values()
    if not parameters:
        return None

    flat_elements = None
    # ZeRO-3 sets the first attribute. FSDP1 sets the second, also with `use_orig_params`.
    if any(hasattr(parameter, "ds_tensor") or hasattr(parameter, "_fsdp_flattened") for parameter in parameters):
        flat_elements = sum(local_part(parameter).numel() for parameter in parameters)
    state_names = {names for optimizer in optimizers for names in _state_names(optimizer) if names}
    return Trained({tuple(parameter.shape) for parameter in parameters}, flat_elements, state_names)


def _state_names(optimizer: Any) -> Iterable[frozenset[str]]:
    """Yield the names of each parameter's state, without scalars such as `step`."""
    states = getattr(optimizer, "state", None)
    if not isinstance(states, dict):
        return
    # The dicts are copied, because this may be a background thread.
    for state in list(states.values()):
        if isinstance(state, dict):
            yield frozenset(str(name) for name, value in state.copy().items() if getattr(value, "ndim", 0))


def contents_of(value: object, trained: Trained) -> Holds:
    """Examine what is given to `torch.save` or to torch.distributed.checkpoint."""
    contents = Holds(0)
    shapes = []
    names: set[object] = set()
    queue = list[Any]([value])
    for member in queue:  # grows during the iteration
        fields = member if isinstance(member, dict) else getattr(member, "__dict__", {})
        if "param_groups" in fields:  # an optimizer, or its state dict
            contents |= Holds.OPTIMIZER
        elif hasattr(type(member), "named_parameters"):  # a module
            contents |= Holds.WEIGHTS
        elif hasattr(type(member), "requires_grad"):
            if _may_be_weight(member, trained):
                shapes.append(tuple(member.shape))
        elif isinstance(member, list | tuple):
            queue += member if len(queue) + len(member) < _MAX_VALUES else ()
        elif isinstance(member, dict | SimpleNamespace) or is_dataclass(member):
            is_within_limit = len(queue) + len(fields) < _MAX_VALUES
            names.update(fields if is_within_limit else islice(fields, _FIRST_NAMES))
            queue += fields.values() if is_within_limit else ()

    if _find_state_names(names, trained):
        contents |= Holds.OPTIMIZER
    return contents | _weights_among(shapes, trained)


def _may_be_weight(tensor: Any, trained: Trained) -> bool:
    if hasattr(type(tensor), "local_shards"):  # FSDP1's ShardedTensor raises for most attributes
        return True
    # A nested tensor has no single shape. And where sizes decide, the bytes of a random generator must not count.
    return not tensor.is_nested and (trained.flat_elements is None or tensor.dtype.is_floating_point)


def contents_of_safetensors(descriptions: Mapping[str, Any], trained: Trained) -> Holds:
    """Examine what is given to `serialize_file`. A tensor is described by a dict, or since 0.8 by a TensorSpec."""
    state_names = _find_state_names(descriptions, trained)
    shapes = [
        tuple(description["shape"] if isinstance(description, dict) else description.shape)
        for name, description in descriptions.items()
        if name not in state_names
    ]
    return _weights_among(shapes, trained) | (Holds.OPTIMIZER if state_names else Holds(0))


def _find_state_names(names: Iterable[object], trained: Trained) -> set[str]:
    """Return the saved names that stand for an optimizer's state.

    All of a parameter's state must be there, since a short name such as `v` may also be that of a layer.
    """
    strings = [name for name in names if isinstance(name, str)]
    saved_names: set[str] = set()
    for state_names in trained.state_names:
        words = [re.compile(rf"(?<![A-Za-z]){re.escape(name)}(?![A-Za-z])") for name in state_names]
        matches = [list(filter(word.search, strings)) for word in words]
        if all(matches):
            saved_names.update(*matches)
    return saved_names


def _weights_among(shapes: list[Shape], trained: Trained) -> Holds:
    if trained.flat_elements is None:
        # Both are sets of shapes, so many layers of one shape count once.
        saved_elements = sum(map(math.prod, trained.shapes.intersection(shapes)))
        trained_elements = sum(map(math.prod, trained.shapes))
    else:
        saved_elements = sum(map(math.prod, shapes))
        trained_elements = max(trained.flat_elements, 1)  # a rank's shards may all be empty
    # A tenth is enough, because it may be one of several models.
    return Holds.WEIGHTS if 10 * saved_elements >= trained_elements else Holds(0)
