"""Finds the modules and sets of tensors that follow the training, and that the Session does not save.

A module counts by its parameters, or if it has none by its buffers. Other tensors count if they have the shapes of the
weights, which tells an average from batches, activations and meters. carried.py decides on any other single tensor.

A write through `.data` leaves a tensor's version unchanged, so each scan takes a checksum of some values. That of a
device arrives later. Of a tensor that foreign_modules.py forbids to read, only the version is taken.
"""

import weakref
from collections import Counter
from collections.abc import Callable
from functools import cached_property
from typing import Any, Final, NamedTuple

import torch
from torch import nn
from torch.nn.parameter import is_lazy

from zrun.restart.verify.live_objects import local_part
from zrun.state.audit.variables.assignments import FROM_OLD_VALUE
from zrun.state.audit.variables.carried import is_carried_state
from zrun.state.audit.variables.copies import INTEGERS_BY_SIZE, RecentWeights, can_sample
from zrun.state.audit.variables.mapped_memory import MappedMemory
from zrun.state.audit.variables.walk import VariableWalk, key_of, tensors_in
from zrun.state.data.walker import FUNCTIONS, Found
from zrun.watch.objects.digests import sample_of, version_of
from zrun.watch.objects.shards import address
from zrun.watch.rank.reports import Reports, is_readable

_SAMPLED_TENSORS: Final = 8


class _Watched(NamedTuple):
    """What tells whether a later scan has found the same state, so that their checksums can be compared."""

    owner: weakref.ref[Any] | None
    """The module, or the nearest object around the tensors."""
    first_tensor: weakref.ref[torch.Tensor]
    layout: list[object]


class UnsavedTensors:
    """Calls `on_change(path, hint)` once for each variable that has changed."""

    def __init__(self, on_change: Callable[[str, str], None]) -> None:
        self._on_change = on_change
        self._watched: dict[str, _Watched] = {}
        self._checksums: dict[str, int] = {}
        self._changed: set[str] = set()
        self._needed: dict[str, str] = {}
        """By key, the paths of the modules and averages whose latest change has made them no plain copy."""
        self.recent_weights = RecentWeights()
        self.reports = Reports(self._compare)

    @property
    def lost(self) -> list[str]:
        """The paths of the modules and averages that a resume from the latest scan would lose."""
        return [path for key, path in self._needed.items() if key in self._watched]

    def observe(self, walk: VariableWalk) -> None:
        previous = self._watched
        self._watched = {}
        weights = _Weights(walk)
        has_counterpart = False
        for entry in _sort_holders(walk):
            key = key_of(entry)
            # A variable may hold a batch of a tensor subclass, whose code would run even for its shape.
            with torch._C.DisableTorchFunctionSubclass():  # noqa: SLF001 - no public name
                tensors = weights.take_unsaved(entry)
                if not (parts := weights.choose_parts(tensors)):
                    continue
                is_model = weights.is_model(entry, tensors)
                if key in self._changed and not is_model:
                    continue
                counterparts = weights.find_counterparts(tensors) if is_model else []

            if counterparts and not has_counterpart:
                has_counterpart = True
                self.recent_weights.follow(weights.sources)

            owner = _owner_of(entry)
            layout = _layout_of(parts)
            watched = _Watched(None if owner is None else weakref.ref(owner.value), weakref.ref(tensors[0]), layout)
            self._watched[key] = watched
            if is_readable(checksum := weights.checksum(parts)):
                is_same = key in previous and _is_same_state(walk, entry, previous[key], watched)
                path, hint = _describe(entry)
                values = {"key": key, "checksum": checksum, "is_same": is_same, "path": path, "hint": hint}
                is_spare: torch.Tensor | bool = not is_model
                if counterparts and is_same:
                    is_spare = self.recent_weights.is_spare(counterparts, is_module=_is_module(entry))
                self.reports.submit(0, values | {"is_spare": is_spare})
        if not has_counterpart:
            self.recent_weights.follow([])

    def _compare(self, _step: int, values: dict[str, Any]) -> None:
        key = values["key"]
        has_changed = values["is_same"] and self._checksums.get(key, values["checksum"]) != values["checksum"]
        self._checksums[key] = values["checksum"]
        if has_changed and not values["is_spare"]:
            self._needed[key] = values["path"]
        elif has_changed or not values["is_same"]:
            self._needed.pop(key, None)
        if has_changed and key not in self._changed:
            self._changed.add(key)
            self._on_change(values["path"], values["hint"])


class UnsavedModel(NamedTuple):
    entry: Found
    tensors: list[torch.Tensor]
    layout: list[object]
    """That of the tensors in the checksum. It is empty if none may be read."""
    checksum: int
    counterparts: list[torch.Tensor]
    """The tensors that `RecentWeights` can compare with the weights."""


def find_unsaved_models(walk: VariableWalk, memory: MappedMemory, recent_weights: RecentWeights) -> list[UnsavedModel]:
    """Return the unsaved modules and sets of tensors like the weights, except an engine's. This waits for a device."""
    weights = _Weights(walk)
    candidates = []
    memory.refresh()
    with torch._C.DisableTorchFunctionSubclass():  # noqa: SLF001 - no public name
        for entry in _sort_holders(walk):
            tensors = weights.without_foreign(weights.take_unsaved(entry))
            if tensors and weights.is_model(entry, tensors):
                candidates.append((entry, tensors, weights.find_counterparts(tensors)))
        recent_weights.follow(weights.sources if any(counterparts for *_, counterparts in candidates) else [])

        models = []
        for entry, tensors, counterparts in candidates:
            parts = list(filter(memory.can_read, weights.choose_parts(tensors)))
            comparable = list(filter(recent_weights.can_compare, counterparts))
            models.append(UnsavedModel(entry, tensors, _layout_of(parts), int(weights.checksum(parts)), comparable))
    return models


def _layout_of(parts: list[torch.Tensor]) -> list[object]:
    return [(part.shape, part.dtype, part.device) for part in parts]


def _sort_holders(walk: VariableWalk) -> list[Found]:
    """Modules come first and single tensors last, so that a tensor is named after the most that holds it."""
    return sorted(walk.holders, key=lambda entry: (torch.is_tensor(entry.value), not _is_module(entry)))


class _Weights:
    """Compares tensors with the Session's, during one scan."""

    def __init__(self, walk: VariableWalk) -> None:
        self._walk = walk
        self._parameters = [weight for weight in walk.train_state.parameters().values() if not is_lazy(weight)]

    @cached_property
    def _trained_shapes(self) -> Counter[tuple[int, ...]]:
        """The shapes of the trained weights, both whole and of this rank's shards."""
        trained = [weight for weight in self._parameters if weight.requires_grad]
        shapes = Counter(tuple(getattr(weight, "ds_shape", weight.shape)) for weight in trained)
        shapes |= Counter(tuple(local_part(weight).shape) for weight in trained)
        return shapes

    @cached_property
    def _trained_size(self) -> int:
        return sum(weight.numel() for weight in self._parameters if weight.requires_grad)

    @cached_property
    def _accounted_for(self) -> set[int]:
        """The memory of the saved tensors, of their gradients, and of the tensors that are reported otherwise."""
        gradients = [weight.grad for weight in self._parameters if weight.is_leaf and weight.grad is not None]
        return set(map(_memory_of, [*self._walk.saved_tensors, *self._walk.other_optimizers_state(), *gradients]))

    @cached_property
    def _unreadable(self) -> set[int]:
        """The memory that must not be read, whichever variable leads to it."""
        modules = [entry.value for entry in self._walk.holders if _is_module(entry)]
        foreign = self._walk.foreign_modules
        return {_memory_of(tensor) for module in modules for tensor in foreign.unreadable_tensors(module)}

    def take_unsaved(self, entry: Found) -> list[torch.Tensor]:
        """Return a holder's tensors that may be unsaved state. Each tensor is returned only once."""
        holder = entry.value
        if isinstance(holder, nn.Module):
            tensors: list[torch.Tensor] = [*holder.parameters()] or _state_buffers(holder)
        else:
            tensors = [tensor for tensor in tensors_in(holder) if _may_be_copy(tensor)]
            if not tensors or not (self._mirrors_weights(tensors) or _is_carried_tensor(self._walk, entry)):
                return []
        if self._unreadable and (not isinstance(holder, nn.Module) or self._walk.foreign_modules.is_skipped(holder)):
            tensors = self.without_foreign(tensors)
        unsaved = [
            tensor for tensor in tensors if not is_lazy(tensor) and _memory_of(tensor) not in self._accounted_for
        ]
        if unsaved:
            self._accounted_for.update(map(_memory_of, unsaved))
        return unsaved

    def without_foreign(self, tensors: list[torch.Tensor]) -> list[torch.Tensor]:
        return [tensor for tensor in tensors if _memory_of(tensor) not in self._unreadable]

    def is_model(self, entry: Found, tensors: list[torch.Tensor]) -> bool:
        """Whether the holder has parameters or mirrors the weights, unlike a metric object or a running loss."""
        return (_is_module(entry) and isinstance(tensors[0], nn.Parameter)) or self._mirrors_weights(tensors)

    @cached_property
    def _probe(self) -> torch.Tensor | None:
        """The trained weight by which a copy is recognized: the last matrix, or else the last of any shape.

        One with an optimizer's state goes first, because the average of an unused weight is equal to that weight.
        """
        trained = [weight for weight in self._parameters if weight.requires_grad and can_sample(local_part(weight))]
        is_updated = self._walk.has_optimizer_state
        return max(reversed(trained), key=lambda weight: (weight.dim() > 1, is_updated(weight)), default=None)

    @cached_property
    def sources(self) -> list[torch.Tensor]:
        """That weight, and the last tensor of its shape in each saved object, such as an average."""
        if self._probe is None:
            return []
        sources = {id(self._probe): self._probe}
        with torch._C.DisableTorchFunctionSubclass():  # noqa: SLF001 - no public name
            for tensors in self._walk.list_saved_weights():
                alike = [tensor for tensor in tensors if not is_lazy(tensor) and tensor.shape == self._probe.shape]
                if alike and _memory_of(alike[-1]) not in {_memory_of(self._probe), *self._unreadable}:
                    sources[id(alike[-1])] = alike[-1]
        return [*sources.values()]

    def find_counterparts(self, tensors: list[torch.Tensor]) -> list[torch.Tensor]:
        """Return this rank's parts of the tensors that may be copies of the `sources`."""
        if self._probe is None:
            return []
        shapes = {self._probe.shape, getattr(self._probe, "ds_shape", None), local_part(self._probe).shape}
        alike = [tensor for tensor in tensors if tensor.shape in shapes or local_part(tensor).shape in shapes]
        return [local_part(tensor) for tensor in alike if _memory_of(tensor) not in self._unreadable]

    def _mirrors_weights(self, tensors: list[torch.Tensor]) -> bool:
        if len(tensors) == 1:  # it must have all the weights
            shape = tuple(tensors[0].shape)
            return 1 < tensors[0].numel() == self._trained_size and (len(shape) == 1 or shape in self._trained_shapes)
        common = Counter(tuple(tensor.shape) for tensor in tensors) & self._trained_shapes
        # Vectors alone may be statistics for each class, unless there is one for each weight.
        has_matrix = any(len(shape) > 1 for shape in common)
        trained_count = sum(weight.requires_grad for weight in self._parameters)
        return common.total() > 1 and (has_matrix or common.total() >= trained_count)

    def choose_parts(self, tensors: list[torch.Tensor]) -> list[torch.Tensor]:
        """Return this rank's parts of a few tensors, all on one device."""
        spread = tensors[:: len(tensors) // _SAMPLED_TENSORS + 1]
        # In a copy of a mostly frozen model, only tensors with the shapes of the trained ones change.
        by_shape = {tensor.shape: tensor for tensor in tensors if tuple(tensor.shape) in self._trained_shapes}
        chosen = {id(tensor): tensor for tensor in [*by_shape.values()][-_SAMPLED_TENSORS:] + spread}
        parts = list(filter(can_sample, map(local_part, chosen.values())))
        return [part for part in parts if part.device == parts[0].device]

    def checksum(self, parts: list[torch.Tensor]) -> torch.Tensor:
        """Return a scalar that changes when the `parts` do. It may be on their device."""
        readable = [part for part in parts if _memory_of(part) not in self._unreadable]
        versions = sum(version_of(part) for part in parts if _memory_of(part) in self._unreadable)
        if not readable:
            return torch.tensor(versions, device="cpu")
        # The sum of the bits notices the smallest change, and is equal to itself for a NaN.
        samples = [sample_of(part).view(INTEGERS_BY_SIZE[part.element_size()]).sum() for part in readable]
        return torch.stack(samples).sum() + versions


def _is_module(entry: Found) -> bool:
    return isinstance(entry.value, nn.Module)


def _is_carried_tensor(walk: VariableWalk, entry: Found) -> bool:
    return torch.is_tensor(entry.value) and is_carried_state(walk, entry)


def _may_be_copy(tensor: torch.Tensor) -> bool:
    return not is_lazy(tensor) and not tensor.is_nested and tensor.is_floating_point()


def _memory_of(tensor: torch.Tensor) -> int:
    return address(local_part(tensor)) or id(tensor)


def _state_buffers(root: nn.Module) -> list[Any]:
    """Return the persistent buffers, without the scalars of a meter."""
    return [
        buffer
        for module in root.modules()
        for name, buffer in module.named_buffers(recurse=False)
        if name not in vars(module).get("_non_persistent_buffers_set", ())
        and not is_lazy(buffer)
        and buffer.numel() > 1
    ]


def _owner_of(entry: Found) -> Found | None:
    """Return the nearest object that is or holds the value, and whose identity can be remembered."""
    for node in (entry, *entry.holders()):
        if type(node.value).__weakrefoffset__ and not isinstance(node.value, (dict, torch.Tensor, *FUNCTIONS)):
            return node
    return None


def _is_same_state(walk: VariableWalk, entry: Found, before: _Watched, now: _Watched) -> bool:
    """Whether the tensors continue those of the previous scan, and are no new copy, such as one for an export."""
    if before.layout != now.layout or (before.owner and before.owner()) is not (now.owner and now.owner()):
        return False
    if before.first_tensor() is now.first_tensor() or _is_carried_tensor(walk, entry):
        return True

    owner = _owner_of(entry)
    for node in (entry, *entry.holders()):
        if node is owner:
            break
        if _is_made_anew(walk, node):
            return False
    return True


def _is_made_anew(walk: VariableWalk, entry: Found) -> bool:
    """Whether the loop assigns the variable, and never computes it from the value of an earlier step."""
    assignments = walk.assignments_in_training(entry)
    updates = [other for other in assignments if other.form in FROM_OLD_VALUE]
    fresh = [other for other in assignments if other not in updates and walk.running_scope(other)]
    # An average that begins late is assigned in the loop too, but under a condition of its own.
    return bool(fresh) and all(any(other.always_precedes(update) for other in fresh) for update in updates)


def _describe(entry: Found) -> tuple[str, str]:
    """Return the path of what the script should pass to Session, and the hint."""
    holder = entry.holder
    is_wrapped = holder is not None and holder.path != "self" and hasattr(type(holder.value), "load_state_dict")
    if holder is not None and is_wrapped and not _is_module(entry):
        entry = holder

    keyword = entry.path if entry.holder is None else str(entry.key)
    if not keyword.isidentifier() or keyword in {"model", "optimizer", "scheduler", "scaler", "data", "mesh"}:
        keyword = "average"
    if hasattr(type(entry.value), "load_state_dict"):
        remedy = f"add {keyword}={entry.path} to Session(…)"
    elif torch.is_tensor(entry.value) and entry.value.numel() == 1:
        return entry.path, f"keep it in run.state, or exempt it with --set checkpoint.transient={entry.path}"
    else:
        remedy = f"keep it in an object with state_dict() and load_state_dict(), and add {keyword}=… to Session(…)"
    return entry.path, (
        f"{remedy}. Create it on every rank, before the Session. "
        f"If a resume does not need it, exempt it with --set checkpoint.transient={entry.path}"
    )
