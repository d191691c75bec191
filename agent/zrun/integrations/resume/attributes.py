"""Finds the attributes in which a training may keep state, and fingerprints them.

The owners are the trainer, the callbacks, the collator, the data module, the model's modules, and the script's own
objects that these hold. The script is any code other than the frameworks', so it includes TRL. An attribute that only a
framework uses is left out, unless it holds tensors. Data sets and loaders are left to `reading`. Another library's
object is opaque: its replacement is noticed, but not a change inside it.
"""

from argparse import Namespace
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator
from enum import Enum
from itertools import islice
from pathlib import PurePath
from types import FunctionType, MethodType, SimpleNamespace
from typing import Any, Final
from zlib import crc32

import torch
from torch import nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader, Dataset, Sampler

from zrun.data import digests
from zrun.state.tensors.shards import address
from zrun.worker.audit.usage import REFLECTION, Usage, code_of
from zrun.worker.process.own_modules import is_user_module

SELF: Final = "self"
"""As an attribute's name, it stands for the owner's own state_dict()."""
CONTAINERS: Final = (list, tuple, set, frozenset, dict, deque)
MAX_VALUES: Final = 32768
"""An attribute with more is a history or a data set."""
_SAMPLED: Final = 256
"""So many items of a nested container are examined."""
_FRAMEWORKS: Final = frozenset(
    {"builtins", "torch", "torchmetrics", "transformers", "accelerate", "peft", "deepspeed", "zrun"}
    | {"lightning", "lightning_fabric", "pytorch_lightning"}
)
_MODULE_INTERNALS: Final = frozenset(vars(nn.Module()))


def by_class(owners: Iterable[Any]) -> dict[str, Any]:
    """Name callbacks by class and not by position, because ranks may have different ones."""
    found: dict[str, Any] = {}
    for owner in (one for one in owners if one is not None):
        name = type(owner).__name__
        while name in found:
            name += "+"
        found[name] = owner
    return found


class _Names:
    """The names that a class uses: in the `script`, only in a `framework`, and in the script's load hooks."""

    def __init__(self, kind: type, load_hooks: Collection[str]) -> None:
        methods: dict[str, set[str]] = {}
        framework: set[str] = set()
        self.packages = {base.__module__.partition(".")[0] for base in kind.__mro__} - _FRAMEWORKS
        for base in kind.__mro__:
            for name, member in vars(base).items():
                own = base.__module__.partition(".")[0] in self.packages
                names = methods.setdefault(name, set()) if own else framework
                names.update(one for code in code_of(member) for one in code.co_names)
        self.script = set[str]().union(*methods.values())
        self.framework = framework - self.script
        loaded = [name for name in load_hooks if name in methods]
        for name in loaded:  # grows during the iteration
            loaded += methods.get(name, set()).difference(loaded)
        self.loaded = (self.script if (REFLECTION - {"getattr"}) & set(loaded) else set(loaded)) - framework
        usage, transient = Usage(kind), getattr(kind, "zrun_transient", ())
        self.ignored = {*_MODULE_INTERNALS, *usage.outputs, *([transient] if isinstance(transient, str) else transient)}
        members = (item for base in reversed(usage.user_classes) for item in vars(base).items())
        self.shared = {name: one for name, one in members if type(one) in {list, dict} and not name.startswith("__")}
        """Class attributes that an instance can change in place."""


class Attributes:
    """Those of `owners()`, without the `known` objects, which are saved as other components.

    `load_hooks` names the methods in which an owner restores itself from the framework's checkpoint. What is learned
    about a class is kept only here, because its methods may refer to the model, which must not outlive the training.
    """

    def __init__(self, owners: Callable[[], dict[str, Any]], known: Iterable[Any], load_hooks: Collection[str]) -> None:
        self._owners, self._load_hooks = owners, load_hooks
        self._known = {id(one): one for one in known if one is not None}
        self._optimizers = [
            one for one in self._known.values() if isinstance(one, Optimizer) or hasattr(type(one), "param_groups")
        ]
        for model in [one for one in self._known.values() if isinstance(one, nn.Module)]:
            self._known |= {id(one): one for one in (*model.modules(), *model.parameters(), *model.buffers())}
        self._modules = {one for one in self._known.values() if isinstance(one, nn.Module)}
        self._addresses: set[int] | None = None
        """Of the known tensors, since the last `find`."""
        self._classes: dict[type, _Names] = {}
        roots = [self.names(owner) for owner in owners().values()]
        self._named = set[str]().union(*(one.script for one in roots))
        self._packages = set[str]().union(*(one.packages for one in roots))
        self.loaded = set[str]().union(*(one.loaded for one in roots))
        self.device = next((one.device for one in self._known.values() if isinstance(one, nn.Parameter)), "cpu")

    def names(self, owner: Any) -> _Names:
        if (kind := type(owner)) not in self._classes:
            self._classes[kind] = _Names(kind, self._load_hooks)
        return self._classes[kind]

    def find(self) -> tuple[dict[str, Any], dict[str, tuple[Any, str, Any]]]:
        """Return the owners by name, and the owner, name and value of each attribute by `owner.attribute`."""
        owners, found, self._addresses = list(self._owners().items()), {}, None
        seen, limit = {id(owner) for _, owner in owners}, len(owners) + _SAMPLED
        for name, owner in owners:  # grows during the iteration
            if is_stateful(owner):
                found[f"{name}.{SELF}"] = owner, SELF, owner
            for key, value in self._of(owner):
                if id(value) in seen:
                    continue
                found[path := f"{name}.{key}"] = owner, key, value
                inside = [] if is_stateful(value) else [(path, value)]
                if isinstance(value, (list, tuple, dict)) and len(value) <= _SAMPLED:
                    items = list(value.items() if isinstance(value, dict) else enumerate(value))
                    inside = [(f"{path}[{at}]", one) for at, one in items if type(at) in {int, str}]
                for place, one in inside:
                    if id(one) not in seen and len(owners) < limit and self.is_owner(one):
                        seen.add(id(one))
                        owners.append((place, one))
        return dict(owners), found

    def _of(self, owner: Any) -> Iterator[tuple[str, Any]]:
        names, is_module = self.names(owner), isinstance(owner, nn.Module)
        for key, value in (names.shared | getattr(owner, "__dict__", {})).items():
            if is_module:  # wrappers and engines put attributes of their own on any module
                counts = key in self._named and (bool(names.script) or type(value) in digests.SCALARS)
            else:
                counts = key not in names.framework or holds_tensors(value)
            if counts and key not in names.ignored and not self.is_known(value):
                yield key, value

    def is_owner(self, value: Any) -> bool:
        module = type(value).__module__
        if module == "builtins" or not type(value).__dictoffset__ or isinstance(value, (type, Enum, *CONTAINERS)):
            return False
        own = module.partition(".")[0] in self._packages or is_user_module(module)
        return (own or isinstance(value, (Namespace, SimpleNamespace)) or is_stateful(value)) and not self.is_known(
            value
        )

    def is_known(self, value: Any) -> bool:
        """Whether something else saves it, or a step derives it, like FSDP's views of gathered parameters."""
        if id(value) in self._known or isinstance(value, (Dataset, DataLoader, Sampler)):
            return True
        if not isinstance(value, torch.Tensor):
            return isinstance(value, Optimizer) and any(
                one.param_groups is value.param_groups for one in self._optimizers
            )
        if self._addresses is None:
            self._addresses = set(map(address, self._known.values())) - {0}
        freed = digests.is_dense(value) and value.numel() > 0 and not address(value)
        return freed or address(value) in self._addresses or (value.grad_fn is not None and value.numel() > 1)

    def tensors_of(self, module: nn.Module) -> dict[str, torch.Tensor]:
        parts = module.named_modules(memo=set(self._modules))
        named = (of(prefix, recurse=False) for prefix, one in parts for of in (one.named_parameters, one.named_buffers))
        return {name: tensor for items in named for name, tensor in items if id(tensor) not in self._known}

    def fingerprint(self, value: Any, budget: int = MAX_VALUES) -> Any:
        """It takes a bounded time, and refers to none of the script's objects."""
        if type(value) in digests.SCALARS or isinstance(value, (Enum, PurePath, torch.dtype, torch.device)):
            return [value]  # in a list, NaN equals itself
        if isinstance(value, CONTAINERS):
            items = [*islice(value, budget), *(islice(value.values(), budget) if isinstance(value, dict) else ())]
            if not digests.SCALARS.issuperset(map(type, items)):
                items = items[:: len(items) // _SAMPLED | 1]
                items = [self.fingerprint(one, budget // (len(items) + 1)) for one in items]
            return len(value), items
        if self.is_known(value):
            return None
        if isinstance(value, nn.Module):
            return self.fingerprint(self.tensors_of(value))
        if digests.is_dense(value) and value.numel():  # a write through `.data` shows only in the sample
            return value.shape, digests.version_of(value), digests.checksum(digests.sample_of(value))
        if type(value).__module__ == "numpy" and hasattr(value, "nbytes"):
            return value.shape, crc32(value.tobytes()) if value.nbytes <= 128 * budget else digests.sampled_digest(
                value
            )
        if isinstance(value, (FunctionType, MethodType)):
            return getattr(value, "__code__", None)
        return None if self.is_owner(value) else id(value)


def is_stateful(value: Any) -> bool:
    """Data sets and loaders are not: their position is restored by reading."""
    kind = type(value)
    has_methods = hasattr(kind, "state_dict") and hasattr(kind, "load_state_dict")
    return has_methods and not hasattr(kind, "__iter__") and not isinstance(value, nn.Module)


def holds_tensors(value: Any) -> bool:
    return is_stateful(value) or isinstance(next(digests.leaves(value, 1), None), (torch.Tensor, nn.Module))
