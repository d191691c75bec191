"""Fingerprints every attribute of the Session's objects that a checkpoint would not restore.

The work per attribute is bounded, whatever its size, and device memory is never read.
"""

import random
from argparse import Namespace
from collections import deque
from collections.abc import Iterable
from dataclasses import is_dataclass
from enum import Enum
from functools import cached_property, partial
from itertools import islice
from pathlib import PurePath
from types import BuiltinFunctionType, FunctionType, MemberDescriptorType, MethodType, SimpleNamespace
from typing import Any, Final, NamedTuple

import torch
from torch import nn
from torch.optim import Optimizer
from torch.utils.data import Dataset, IterableDataset, Sampler
from torch.utils.weak import WeakIdKeyDictionary

from zrun.data.digests import SCALARS, checksum, is_array, is_dense, sampled_digest, version_of
from zrun.data.sampler_state import has_state_dict, is_plain_data
from zrun.state.capture.module import ModuleIndex, index_module
from zrun.state.capture.module_state import is_tracked
from zrun.state.capture.optimizer import with_nested
from zrun.state.capture.train_state import TrainState
from zrun.state.tensors.shards import address, is_wrapper
from zrun.worker.audit.usage import REFLECTION, code_of, usage_of
from zrun.worker.process.own_modules import is_user_module

_MODULE_INTERNALS: Final = frozenset(vars(nn.Module()))
_OPTIMIZER_INTERNALS: Final = frozenset({"state", "param_groups", "defaults", "step"})
_LOAD_HOOKS: Final = tuple(
    f"{prefix}_load_state_dict_{when}_hooks" for prefix in ("", "_optimizer") for when in ("pre", "post")
)
_COMPARABLE: Final = (Enum, PurePath, range, type, torch.dtype, int, float, str)
_BUDGET: Final = 256
"""Values examined below one attribute. The items of a container share it."""
_ITEMS: Final = 32
_TENSOR_COST: Final = 8
_identities: Final = WeakIdKeyDictionary()


class Scope(NamedTuple):
    """What an object inherits from the object that holds it."""

    component: str
    data: bool = False
    """Part of the Loader, which seeds its generators."""
    saved_as: str | None = None
    """Restored if the saved state of `component` has a key of this name."""


class Entry(NamedTuple):
    fingerprint: Any
    """None for a value that is absent, derived, saved elsewhere or opaque."""
    scope: Scope
    owner: type
    attribute: str
    tensor: bool = False


class Scan:
    """One pass over the objects. `entries` maps paths such as `model.head.scale` to fingerprints.

    `captured`: the state has just been listed, so its index of the modules is current.
    """

    def __init__(self, train_state: TrainState, *, captured: bool = False) -> None:
        self.entries: dict[str, Entry] = {}
        self.cost = 0
        """The number of values examined, weighted by their kind."""
        given = train_state.models | train_state.stateful
        known = train_state.indexes() if captured else {}
        self.models = {
            name: known.get(name) or index_module(one) for name, one in given.items() if isinstance(one, nn.Module)
        }
        self._optimizers = with_nested(train_state.optimizers)
        others = self._optimizers | {
            component: one for component, one in train_state.stateful.items() if component not in self.models
        }
        data = train_state.loader.components() if train_state.loader is not None else {}
        self._sampler = data.get("sampler")
        modules = [one for model in self.models.values() for one in (model.modules | model.wrappers).values()]
        generators = [getattr(one, "generator", None) for one in others.values()]
        self._seen = set(map(id, [*modules, *others.values(), *generators]))
        for component, model in self.models.items():
            self._model(component, model)
        for component, one in others.items():
            scope = Scope(component, data=any(one is source for source in data.values()))
            self._object(label_of(component), one, scope, _BUDGET, _restored(one))
        for name, one in data.items():
            if id(one) not in self._seen and hasattr(one, "__dict__"):
                self._seen.add(id(one))
                self._object(name, one, Scope(name, data=True), _BUDGET, _restored(one) if name == "sampler" else ())

    def _model(self, component: str, model: ModuleIndex) -> None:
        restored: dict[str, frozenset[str]] = {}
        scope = Scope(component)
        transient = tuple({prefix for adapter in model.adapters.values() for prefix in adapter.transient})
        for name, module in model.modules.items():
            if name in model.adapters and model.adapters[name].engine is module:
                continue
            restored[name] = restored.get(name.rpartition(".")[0], frozenset()) | _restored(module)
            path = f"{label_of(component)}.{name}".rstrip(".")
            attributes = vars(module)
            managed = [one for one in attributes if one.startswith(transient)] if transient else []
            managed += model.replaced.get(id(module), ())  # views of memory that may have been freed
            self._object(path, module, scope, _BUDGET, restored[name].union(managed))
            hooks = [*attributes["_forward_pre_hooks"].values(), *attributes["_forward_hooks"].values()]
            own = sum(is_user_module(getattr(hook, "__module__", None) or "") for hook in hooks)
            if "forward_hooks" not in getattr(type(module), "zrun_transient", ()):
                self.entries[f"{path}.forward_hooks"] = Entry(own, scope, type(module), "forward_hooks")
        for name, (buffers, attribute) in model.non_persistent.items():
            if (buffer := buffers.get(attribute)) is not None and not is_tracked(buffer):
                self.entries[f"{label_of(component)}.{name}"] = Entry(_identity(buffer), scope, nn.Module, attribute)
        for name, tensor in (model.parameters | model.buffers).items():
            if is_wrapper(tensor):
                path = f"{label_of(component)}.{name}.metadata"
                metadata = self._fingerprint(path, tensor.__tensor_flatten__()[1], scope, _BUDGET)
                self.entries[path] = Entry(metadata, scope, type(tensor), "metadata")
        self.cost += _TENSOR_COST * len(model.modules)

    def _object(self, path: str, owner: Any, scope: Scope, budget: int, restored: Iterable[str] = ()) -> None:
        attributes = _attributes(owner, data=scope.data)
        reflective = not REFLECTION.isdisjoint(restored)
        sampler = scope.component == "sampler" and (owner is self._sampler or isinstance(owner, Sampler))
        for name in sorted(attributes.keys() - restored):
            value = attributes[name]
            if sampler and not has_state_dict(owner) and is_plain_data(value):
                continue
            inner = scope._replace(saved_as=name) if reflective else scope
            where = f"{path}.{name}"
            fingerprint = self._fingerprint(where, value, inner, budget)
            self.entries[where] = Entry(fingerprint, inner, type(owner), name, isinstance(value, torch.Tensor))

    def _fingerprint(self, path: str, value: Any, scope: Scope, budget: int) -> Any:
        self.cost += 1
        if type(value) in SCALARS or isinstance(value, _COMPARABLE):
            return value if value == value else "nan"  # noqa: PLR0124 - NaN is unequal to itself
        if isinstance(value, torch.Tensor):
            return self._tensor(value, scope)
        if isinstance(value, (list, tuple, deque, set, dict)):
            return self._container(path, value, scope, budget)
        if type(value).__module__ == "numpy":
            self.cost += _TENSOR_COST
            return (value.shape, sampled_digest(value)) if is_array(value) or getattr(value, "ndim", 1) == 0 else None
        if isinstance(value, (FunctionType, MethodType, BuiltinFunctionType)):
            return getattr(value, "__code__", None) or getattr(value, "__name__", None)
        if isinstance(value, partial):
            return self._container(path, (value.func, value.args, value.keywords), scope, budget)
        return self._nested(path, value, scope, budget)

    def _container(self, path: str, value: Any, scope: Scope, budget: int) -> Any:
        count = min(len(value), budget, _ITEMS)
        if not count:
            return len(value)
        items: Iterable[tuple[Any, Any]]
        if isinstance(value, (list, tuple)):
            items = [(index, value[index]) for index in range(0, len(value), -(-len(value) // count))]
        elif isinstance(value, dict):
            pairs = list(islice(dict.items(value), count))
            items = [(key if type(key) in SCALARS else index, item) for index, (key, item) in enumerate(pairs)]
        else:
            items = enumerate(list(islice(value, count)))
        share = budget // max(count, 2)
        return len(value), {key: self._fingerprint(f"{path}[{key!r}]", item, scope, share) for key, item in items}

    def _nested(self, path: str, value: Any, scope: Scope, budget: int) -> Any:
        if not _is_transparent(value):
            return None if scope.data or id(value) in self._seen else _generator_state(value)
        if budget and id(value) not in self._seen:
            self._seen.add(id(value))
            restored = _restored(value) if scope.component == "sampler" and isinstance(value, Sampler) else ()
            self._object(path, value, scope, budget // (1 if isinstance(value, Dataset) else 4), restored)
            if isinstance(value, nn.Module):  # not a submodule, so its weights are not saved
                contents = vars(value)["_parameters"] | vars(value)["_buffers"] | dict(value.named_children())
                weights = self._container(path, contents, scope, budget)
                self.entries[f"{path}.parameters()"] = Entry(weights, scope, type(value), "parameters()")
        return type(value)

    def _tensor(self, tensor: torch.Tensor, scope: Scope) -> Any:
        self.cost += _TENSOR_COST
        if is_dense(tensor) and tensor.numel() and not tensor.untyped_storage().nbytes():
            return None  # a view of a gathered parameter that has been freed
        if tensor.grad_fn is not None or (not scope.data and _storage(tensor) in self._saved_storages):
            return None
        if is_dense(tensor) and tensor.is_cpu:
            # A sample misses a sparse update of a large tensor; the version counter sees it.
            return tensor.shape, sampled_digest(tensor), version_of(tensor) if tensor.numel() > _BUDGET else 0
        return _identity(tensor)

    @cached_property
    def _saved_storages(self) -> set[int]:
        tensors: list[Any] = []
        for model in self.models.values():
            tensors += (model.parameters | model.buffers).values()
            tensors += (buffers.get(name) for buffers, name in model.non_persistent.values())
        for optimizer in self._optimizers.values():
            tensors += (one for group in optimizer.param_groups for one in (*group["params"], *group.values()))
            tensors += (one for state in optimizer.state.values() if isinstance(state, dict) for one in state.values())
        self.cost += len(tensors)
        return {_storage(tensor) for tensor in tensors if isinstance(tensor, torch.Tensor)}


def label_of(component: str) -> str:
    """A component as the script named it."""
    return component.removeprefix("extra:").replace("/inner:", ".")


def _restored(owner: Any) -> frozenset[str]:
    """The names that the object's load methods and load hooks use."""
    attributes, restored = getattr(owner, "__dict__", {}), usage_of(type(owner)).restored
    for hooks in filter(None, map(attributes.get, _LOAD_HOOKS)):
        restored = restored.union(*(code.co_names for hook in hooks.values() for code in code_of(hook)))
    return restored


def _attributes(owner: Any, *, data: bool) -> dict[str, Any]:
    """The attributes that may be training state. Libraries manage their own private attributes and dicts."""
    usage = usage_of(type(owner))
    found: dict[str, Any] = {}
    for base in reversed(usage.user_classes):
        for name, value in vars(base).items():
            if isinstance(value, MemberDescriptorType):
                found[name] = getattr(owner, name, None)
            elif not hasattr(type(value), "__get__"):
                found[name] = value
    found |= getattr(owner, "__dict__", {})
    names = found.keys() - (_MODULE_INTERNALS if isinstance(owner, nn.Module) else ())
    names -= _OPTIMIZER_INTERNALS if isinstance(owner, Optimizer) else usage.read_caches if data else usage.outputs
    transient = found.get("zrun_transient", ())
    names -= {transient} if isinstance(transient, str) else set(transient)
    return {
        name: found[name]
        for name in names
        if (not name.startswith("_") or name in usage.mentioned)
        and "cache" not in name
        and (usage.user_classes or not isinstance(found[name], dict))
    }


def _is_transparent(value: Any) -> bool:
    """Whether to look inside: the user's objects, settings, datasets and transforms, but no loggers or files."""
    if isinstance(value, (Optimizer, IterableDataset)) or type(value).__module__.startswith("zrun."):
        return False
    known = isinstance(value, (Dataset, Sampler, Namespace, SimpleNamespace))
    return known or callable(value) or is_dataclass(value) or bool(usage_of(type(value)).user_classes)


def _generator_state(value: Any) -> Any:
    if type(value) is random.Random:
        return value.getstate()
    if isinstance(value, torch.Generator):
        return checksum(value.get_state())
    if type(value).__module__.startswith("numpy.random"):
        bits = getattr(value, "bit_generator", None) or getattr(value, "_bit_generator", None)
        return sampled_digest(getattr(bits, "state", None))
    return None


def _identity(tensor: torch.Tensor) -> tuple[object, int]:
    """Changes when the tensor is replaced or updated in place, without keeping it alive."""
    return _identities.setdefault(tensor, object()), version_of(tensor)  # type: ignore[no-untyped-call]


def _storage(tensor: torch.Tensor) -> int:
    return address(tensor) or id(tensor)
