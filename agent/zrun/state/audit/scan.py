"""Fingerprints every attribute of the Session's objects that a checkpoint would not restore.

A *fingerprint* is a small value that changes when the attribute does. Say that `forward` increments `self.calls`, which
no load method mentions. The fingerprint of `model.calls` then differs between two scans, and changes.py warns of it.

The work per attribute is bounded, whatever its size, and device memory is never read.
"""

from collections.abc import Mapping
from functools import cached_property, partial
from typing import Any, Final, NamedTuple

import torch
from torch import nn
from torch.utils.data import Dataset, Sampler
from torch.utils.weak import WeakIdKeyDictionary

from zrun.restart.models.module import ModuleIndex, index_module
from zrun.restart.models.module_state import is_tracked
from zrun.restart.models.nested_optimizers import with_nested
from zrun.state.audit.exemptions import declared_transient
from zrun.state.audit.foreign_modules import ForeignModules
from zrun.state.audit.scan_rules import is_transparent, restored_names, state_attributes
from zrun.state.audit.usage import REFLECTION
from zrun.state.components.inner_optimizers import names_of_group_lists
from zrun.state.components.train_state import TrainState
from zrun.state.data.object_access import members_of
from zrun.state.data.sampler_state import has_state_dict, is_plain_data
from zrun.state.data.walker import FUNCTIONS, Found, Walker, is_random_generator
from zrun.watch.objects.digests import is_dense, sampled_digest, version_of
from zrun.watch.objects.shards import address, is_wrapper
from zrun.watch.process.own_modules import is_user_module

_TENSOR_COST: Final = 8
"""What a tensor or a module adds to a scan's `fingerprint_count`, by which the audit decides how often to scan."""
_identities: Final = WeakIdKeyDictionary()
"""A unique token for each live tensor. Unlike an id, a token is never reused for a later tensor."""


class Ownership(NamedTuple):
    """Where a value belongs. The walk passes it down from holder to content, as `node.context`."""

    component: str
    """The name of the object that the Session was given, such as a model or an optimizer."""
    in_loader: bool = False
    """Whether the object is a part of the loader. Its random generators are then seeded, and need no saving."""
    saved_as: str | None = None
    """Set inside an object that loads with `setattr` or `__dict__`. The value is restored if the save has this key."""


class Entry(NamedTuple):
    """What a scan knows of one attribute. `owner` is the class of the object that has it."""

    fingerprint: Any
    """None for a value that is absent, derived, saved elsewhere or opaque."""
    ownership: Ownership
    owner: type
    attribute: str
    holds_tensor: bool = False


class _Root(NamedTuple):
    value: Any
    ownership: Ownership
    restored: frozenset[str]
    """The attributes that it loads itself."""


class Scan(Walker):
    """One walk over the objects. `entries` maps paths such as `model.head.scale` to fingerprints.

    The constructor collects the *roots*, which are the modules, optimizers, further stateful objects and parts of the
    loader, and walks from them. Say that a model has `self.stats = Stats(calls=3)`:

    1. The walk begins at the root `model`. `members` lists its attributes that nothing restores, such as `stats`.
    2. That gives the `node` with the path `model.stats`, whose `holder` is the root's node. A root has no holder.
    3. `_add_attribute` calls Walker's `fingerprint`, which leaves objects to `of_object` and tensors to `of_tensor`.
    4. `Stats` is *transparent*, like the user's other objects, so the walk enters it and finds `model.stats.calls`.

    `captured` says that a save has just listed the state, so that its index of the modules can be reused.
    """

    budget = 256
    """How many values the walk may examine in one attribute of a root."""
    max_items = 32

    def __init__(self, train_state: TrainState, *, captured: bool = False) -> None:
        super().__init__()
        self.entries: dict[str, Entry] = {}

        self._train_state = train_state
        self.models = _index_models(train_state, captured=captured)
        self._optimizers = with_nested(train_state.optimizers)
        others = self._optimizers | {
            component: owner for component, owner in train_state.stateful.items() if component not in self.models
        }
        loader_parts = train_state.loader.components() if train_state.loader is not None else {}
        self._sampler = loader_parts.get("sampler")
        self._saved_ids = _ids_of(self.models, others)
        """The ids of the objects that a checkpoint saves. A further reference to one of them is not followed."""

        self._foreign_modules = ForeignModules(train_state.models.values(), is_user_module)
        self._unreadable_ids: set[int] = set()
        """The ids of the tensors in the foreign modules that the walk has entered."""

        self._roots: dict[str, _Root] = {}
        self._ownership = Ownership("")
        """Set by `_add_attribute` for `of_object` and `of_tensor`, to which Walker passes only the value."""
        for component, model in self.models.items():
            self._add_model(component, model)
        self._add_other_roots(others, loader_parts)
        self._walk_roots()

    # Collecting the roots

    def _add_model(self, component: str, model: ModuleIndex) -> None:
        """Add a model's modules as roots, and entries for their hooks."""
        restored_by_module: dict[str, frozenset[str]] = {}
        ownership = Ownership(component)
        # A library such as DeepSpeed wraps the model, and puts attributes of its own on the modules. Its *adapter*
        # says how their names begin. These *managed* attributes are not scanned, and neither is the library's engine.
        managed_prefixes = tuple({prefix for adapter in model.adapters.values() for prefix in adapter.transient})
        for name, module in model.modules.items():
            if name in model.adapters and model.adapters[name].engine is module:
                continue

            # A parent's load method may also restore the attributes of its submodules.
            restored_by_parent = restored_by_module.get(name.rpartition(".")[0], frozenset())
            restored_by_module[name] = restored_by_parent | restored_names(module)

            path = f"{label_of(component)}.{name}".rstrip(".")
            attributes = vars(module)
            managed = [key for key in attributes if key.startswith(managed_prefixes)] if managed_prefixes else []
            managed += model.engine_parameters.get(id(module), ())  # views of memory that may have been freed
            self._roots[path] = _Root(module, ownership, restored_by_module[name].union(managed))
            self._add_hook_count(path, module, ownership)

        self._add_tensors(model, ownership)
        self.fingerprint_count += _TENSOR_COST * len(model.modules)

    def _add_hook_count(self, path: str, module: nn.Module, ownership: Ownership) -> None:
        """Add an entry for the number of the user's forward hooks, since a restart loses those added in training."""
        attributes = vars(module)
        hooks = [*attributes["_forward_pre_hooks"].values(), *attributes["_forward_hooks"].values()]
        user_hooks = sum(is_user_module(getattr(hook, "__module__", None) or "") for hook in hooks)
        if "forward_hooks" not in declared_transient(module):
            self.entries[f"{path}.forward_hooks"] = Entry(user_hooks, ownership, type(module), "forward_hooks")

    def _add_tensors(self, model: ModuleIndex, ownership: Ownership) -> None:
        """Add entries for the non-persistent buffers that zrun does not save, and for tensor subclasses."""
        label = label_of(ownership.component)
        for name, (buffers, attribute) in model.non_persistent.items():
            if (buffer := buffers.get(attribute)) is not None and not is_tracked(buffer):
                self.entries[f"{label}.{name}"] = Entry(_identity(buffer), ownership, nn.Module, attribute)
        for name, tensor in (model.parameters | model.buffers).items():
            # A tensor subclass is saved as its inner tensors. Its metadata is not saved, so a change must be noticed.
            if is_wrapper(tensor):
                metadata = self.fingerprint(tensor.__tensor_flatten__()[1])
                self.entries[f"{label}.{name}.metadata"] = Entry(metadata, ownership, type(tensor), "metadata")

    def _add_other_roots(self, others: Mapping[str, Any], loader_parts: Mapping[str, Any]) -> None:
        """Add the optimizers and other stateful objects, and then the loader's parts that are not among them."""
        for component, owner in others.items():
            ownership = Ownership(component, in_loader=any(owner is source for source in loader_parts.values()))
            restored = restored_names(owner) | names_of_group_lists(owner)
            self._roots[label_of(component)] = _Root(owner, ownership, restored)
        for name, owner in loader_parts.items():
            if id(owner) not in self._saved_ids:
                # Of these parts, only the sampler counts as restored by its own load methods.
                restored = restored_names(owner) if name == "sampler" else frozenset()
                self._roots[name] = _Root(owner, Ownership(name, in_loader=True), restored)

    # Walking from the roots

    def _walk_roots(self) -> None:
        for node in self.walk((path, root.value) for path, root in self._roots.items()):
            if node.holder is None:
                node.context = self._roots[node.path].ownership
            elif node.is_attribute and not isinstance(node.holder.value, partial):
                # A `partial` is fingerprinted as a whole, so its arguments need no entries of their own.
                self._add_attribute(node, node.holder)

    def _add_attribute(self, node: Found, holder: Found) -> None:
        # A load method that uses `setattr` or `__dict__` may restore attributes that it does not mention.
        if not REFLECTION.isdisjoint(self._restored_by(holder)):
            node.context = node.context._replace(saved_as=node.key)
        self._ownership = node.context
        is_tensor = isinstance(node.value, torch.Tensor)
        fingerprint = self.fingerprint(node.value, node.budget)
        self.entries[node.path] = Entry(fingerprint, node.context, type(holder.value), node.key, is_tensor)

    def _restored_by(self, node: Found) -> frozenset[str]:
        """Return the attributes that an object loads itself. Only roots and nested samplers have any."""
        if node.holder is None:
            return self._roots[node.path].restored
        is_inner_sampler = node.context.component == "sampler" and isinstance(node.value, Sampler)
        return restored_names(node.value) if is_inner_sampler else frozenset()

    # Overrides of Walker: what to follow in a container and in an object. None means nothing.

    def items(self, node: Found) -> list[tuple[Any, Any]] | None:
        # A root is examined only by its attributes, even if it is a container.
        return None if node.holder is None else super().items(node)

    def members(self, node: Found) -> Mapping[str, Any] | None:
        """Return the attributes of an object that may be state, and that nothing restores."""
        owner = node.value
        is_root = node.holder is None
        if isinstance(owner, partial):
            return members_of(owner)
        # Below a root, the walk stops when its budget is used up, at an object that is saved anyway, such as
        # `self.optimizer`, and at an opaque one. The attributes of such an object get no entries here.
        is_entered = is_root or (node.budget and id(owner) not in self._saved_ids and is_transparent(owner))
        if not is_entered:
            return None

        attributes = state_attributes(owner, in_loader=node.context.in_loader)
        names = sorted(attributes.keys() - self._restored_by(node))
        is_sampler = node.context.component == "sampler" and (owner is self._sampler or isinstance(owner, Sampler))
        # zrun itself saves the plain attributes of a sampler that has no state_dict().
        if is_sampler and not has_state_dict(owner):
            names = [name for name in names if not is_plain_data(attributes[name])]

        members = {name: attributes[name] for name in names}
        # Each submodule is a root. Any other module, such as a teacher in a plain list, has weights that nobody saves.
        if isinstance(owner, nn.Module) and not is_root:
            unreadable = self._foreign_modules.unreadable_tensors(owner)
            self._unreadable_ids.update(map(id, unreadable))
            if not (unreadable and self._foreign_modules.is_skipped(owner)):
                tensors = vars(owner)["_parameters"] | vars(owner)["_buffers"]
                members["parameters()"] = tensors | dict(owner.named_children())
        return members

    def budget_inside(self, node: Found) -> int:
        """Return how many values may be examined inside an object. The budget shrinks with the depth.

        It does not shrink in a Dataset or a `partial`, which often only wrap another, as `Subset(dataset)` does.
        """
        keeps_budget = node.holder is None or isinstance(node.value, (Dataset, partial))
        return node.budget if keeps_budget else node.budget // 4

    # Overrides of Walker: fingerprints. None is for a value whose changes do not matter or cannot be seen.

    def of_object(self, value: Any, budget: int, nesting: int) -> Any:
        if is_transparent(value) and not isinstance(value, partial):
            return type(value)  # its attributes get entries of their own
        # A random generator matters only if nothing else takes care of it: the loader's are seeded, and some are saved.
        is_unsaved_generator = (
            is_random_generator(value) and not self._ownership.in_loader and id(value) not in self._saved_ids
        )
        if is_unsaved_generator or isinstance(value, (*FUNCTIONS, partial)):
            return super().of_object(value, budget, nesting)
        return None

    def of_tensor(self, tensor: torch.Tensor) -> Any:
        self.fingerprint_count += _TENSOR_COST
        if is_dense(tensor) and tensor.numel() and not tensor.untyped_storage().nbytes():
            return None  # a view of a gathered parameter that has been freed
        if tensor.grad_fn is not None or (not self._ownership.in_loader and _storage(tensor) in self._saved_storages):
            return None  # computed anew by each step, or a view of a tensor that is saved
        if is_dense(tensor) and tensor.is_cpu and id(tensor) not in self._unreadable_ids:
            # The digest covers only some elements of a large tensor. The version counter shows a change of the others.
            return tensor.shape, sampled_digest(tensor), version_of(tensor) if tensor.numel() > self.budget else 0
        return _identity(tensor)

    @cached_property
    def _saved_storages(self) -> set[int]:
        tensors: list[Any] = self._train_state.weight_copies()
        for model in self.models.values():
            tensors += (model.parameters | model.buffers).values()
            tensors += (buffers.get(name) for buffers, name in model.non_persistent.values())
        for optimizer in self._optimizers.values():
            tensors += (value for group in optimizer.param_groups for value in (*group["params"], *group.values()))
            tensors += (
                value for state in optimizer.state.values() if isinstance(state, dict) for value in state.values()
            )
        self.fingerprint_count += len(tensors)
        return {_storage(tensor) for tensor in tensors if isinstance(tensor, torch.Tensor)}


def label_of(component: str) -> str:
    """Return a component's name as the script gave it, such as `ema` for `extra:ema`."""
    return component.removeprefix("extra:").replace("/inner:", ".")


def _index_models(train_state: TrainState, *, captured: bool) -> dict[str, ModuleIndex]:
    """List the submodules and tensors of each component that is an nn.Module."""
    components = train_state.models | train_state.stateful
    captured_indexes = train_state.module_indexes() if captured else {}
    return {
        name: captured_indexes.get(name) or index_module(owner)
        for name, owner in components.items()
        if isinstance(owner, nn.Module)
    }


def _ids_of(models: Mapping[str, ModuleIndex], others: Mapping[str, Any]) -> set[int]:
    modules = [module for model in models.values() for module in (model.modules | model.wrappers).values()]
    # A torch.Generator that is passed to Session is wrapped in an object that holds it as `generator`.
    generators = [getattr(owner, "generator", None) for owner in others.values()]
    return set(map(id, [*modules, *others.values(), *generators]))


def _identity(tensor: torch.Tensor) -> tuple[object, int]:
    """Changes when the tensor is replaced or updated in place, without keeping it alive."""
    return _identities.setdefault(tensor, object()), version_of(tensor)  # type: ignore[no-untyped-call]


def _storage(tensor: torch.Tensor) -> int:
    return address(tensor) or id(tensor)
