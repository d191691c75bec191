"""Finds the attributes in which a training under Trainer or Lightning may keep state, and fingerprints them.

A *fingerprint* is a small value that changes when the attribute does. Each object is one of these:

    an owner   is saved attribute by attribute: the trainer, the callbacks, the collator, the data module, the model's
               modules, and the objects that these hold, if they are the script's or consist of plain data
    known      is saved by another part of zrun: the weights, the optimizers, the data sets and the loaders
    stateful   is saved through its state_dict()
    watched    cannot be saved, but its public values are fingerprinted, so that a change is reported

Here the *script* is any code other than the frameworks', so it includes TRL. An attribute that only a framework's
methods mention is left out, unless it holds tensors. An object is *late* if training has created it, so that a
restarted script would lack it.

`Attributes` has the rules and lasts for one training. Its `find` makes an `AttributeSurvey`, which applies them once.
"""

import io
from argparse import Namespace
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import cache
from types import FunctionType, MethodType, SimpleNamespace
from typing import Any, Final
from zlib import crc32

import torch
from torch import nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader, Dataset, Sampler

from zrun.state.audit.exemptions import Exemptions, declared_transient
from zrun.state.audit.usage import REFLECTION, Usage, functions_of, module_of, names_in
from zrun.state.data.sampler_state import is_plain_data
from zrun.state.data.walker import (
    CONTAINERS,
    Found,
    Walker,
    attributes_of,
    is_generator,
    is_pure_python,
    items_of,
    may_hold,
    members_of,
)
from zrun.watch.objects import digests
from zrun.watch.objects.shards import address
from zrun.watch.process.own_modules import is_user_module

SELF: Final = "self"
"""As an attribute's name, it stands for the owner's own state_dict()."""
MAX_VALUES: Final = Walker.budget
"""An attribute with more is a history or a data set."""
MAX_TENSORS: Final = 4096
FRAMEWORKS: Final = frozenset(
    {"builtins", "torch", "torchmetrics", "transformers", "accelerate", "peft", "deepspeed", "zrun"}
    | {"lightning", "lightning_fabric", "pytorch_lightning"}
)
_SERVICES: Final = frozenset(
    {"logging", "loguru", "structlog", "tqdm", "rich", "io", "_io", "tempfile", "csv", "_csv", "gzip", "codecs"}
    | {"threading", "_thread", "concurrent", "socket", "subprocess", "requests", "httpx", "fsspec", "psutil"}
    | {"wandb", "mlflow", "tensorboard", "tensorboardX", "comet_ml", "neptune", "clearml", "swanlab", "aim", "trackio"}
    | {"tokenizers", "datasets", "evaluate", "huggingface_hub", "vllm", "matplotlib", "omegaconf", "codecarbon"}
    | {"albumentations", "monai"}
)
"""The packages whose objects write output, talk to a service, hold constants or belong to the data. None is watched."""
_PROCESS_BOUND: Final = {"trl": ("_last_loaded_step", "_weave_initialized")}
"""By package, the attributes that describe the process. TRL's say what it has sent to vLLM and to Weave."""
_PART_OF_WEIGHT: Final = {"bitsandbytes": ("quant_state",)}
"""By package, the attributes that are saved with a weight. A 4-bit weight's scales have up to an eighth of its size."""
_SAMPLED_TENSORS: Final = 256
"""The most tensors to fingerprint in one container. Reading a tensor may wait for the device."""
_PROBED_ITEMS: Final = 256
_PROBED_INNER_ITEMS: Final = 8
_PROBED_LEVELS: Final = 3
_MAX_BUFFER_BYTES: Final = 4 << 20
_MODULE_INTERNALS: Final = frozenset(vars(nn.Module()))


def by_class(owners: Iterable[Any]) -> dict[str, Any]:
    """Name callbacks by class and not by position, because ranks may have different ones."""
    by_name: dict[str, Any] = {}
    for owner in (candidate for candidate in owners if candidate is not None):
        name = type(owner).__name__
        while name in by_name:
            name += "+"
        by_name[name] = owner
    return by_name


def package_of(definition: Any) -> str:
    """Return the top-level package that defines a class or function."""
    return str(getattr(definition, "__module__", None) or "builtins").partition(".")[0]


def _names_by_member(base: type) -> dict[str, set[str]]:
    """Return the names that each member of one class uses, without those of its bases.

    A function counts only if it is defined on the same side as its class. So a framework's method does not become the
    script's by being wrapped, and a script's patch of a framework's class hides no attribute.
    """
    is_frameworks = package_of(base) in FRAMEWORKS
    names: dict[str, set[str]] = {}
    for name, member in vars(base).items():
        names[name] = set()
        for function in functions_of(member):
            if is_frameworks == (module_of(function).partition(".")[0] in FRAMEWORKS):
                names[name] |= names_in(function)
    return names


def _is_own_method(owner: Any, key: str, value: Any) -> bool:
    """Whether the attribute only repeats the class's method, as `forward` does once Lightning has redirected it."""
    return type(value) is MethodType and value.__self__ is owner and value.__func__ is getattr(type(owner), key, None)


class _Names:
    """The attribute names that the methods of one class mention, by who mentions them.

    `script` has those in the script's methods, and `framework` those only in a framework's. `loaded` has the names that
    the script's load hooks may set, and `ignored` those that are never state.
    """

    def __init__(
        self, kind: type, load_hooks: Collection[str], by_member: Callable[[type], dict[str, set[str]]]
    ) -> None:
        methods: dict[str, set[str]] = {}
        framework: set[str] = set()
        self.packages = set(map(package_of, kind.__mro__)) - FRAMEWORKS
        for base in kind.__mro__:
            if package_of(base) in self.packages:
                for name, names in by_member(base).items():
                    methods.setdefault(name, set()).update(names)
            else:
                framework.update(*by_member(base).values())

        self.script = set[str]().union(*methods.values())
        self.framework = framework - self.script
        self.inherited = framework
        """All names that a framework's methods mention, whether or not the script's do too."""

        # Follow the load hooks into the methods that they mention. With reflection, they may set any name.
        loaded = [name for name in load_hooks if name in methods]
        for name in loaded:  # grows during the iteration
            loaded += methods.get(name, set()).difference(loaded)
        self.loaded = (self.script if (REFLECTION - {"getattr"}) & set(loaded) else set(loaded)) - framework

        usage = Usage(kind)
        process_bound = [name for package in self.packages for name in _PROCESS_BOUND.get(package, ())]
        internals = _MODULE_INTERNALS if issubclass(kind, nn.Module) else ()
        with_weights = [name for package in self.packages for name in _PART_OF_WEIGHT.get(package, ())]
        self.ignored = {*internals, *usage.outputs, *process_bound, *with_weights}
        members = (member for base in reversed(usage.user_classes) for member in vars(base).items())
        self.shared = {
            name: value for name, value in members if type(value) in {list, dict} and not name.startswith("__")
        }
        """Class attributes that an instance can change in place."""


class Attributes:
    """The attributes of `owners()`, without the `known` objects and `known_paths`, which other components save.

    With `knows_metrics`, another component also saves the states of the metrics inside the known models.
    `load_hooks` names the methods in which an owner restores itself from the framework's checkpoint. What is learned
    about a class is kept only here, because its methods may refer to the model, which must not outlive the training.
    """

    def __init__(
        self,
        owners: Callable[[], dict[str, Any]],
        known: Iterable[Any],
        load_hooks: Collection[str],
        known_paths: Collection[str] = (),
        *,
        knows_metrics: bool = False,
    ) -> None:
        self.owners = owners
        self._load_hooks = load_hooks
        self._known_paths = known_paths
        self._knows_metrics = knows_metrics
        self._exemptions = Exemptions()

        self._known = {id(component): component for component in known if component is not None}
        self.optimizers = [
            component
            for component in self._known.values()
            if isinstance(component, Optimizer) or hasattr(type(component), "param_groups")
        ]
        for model in [component for component in self._known.values() if isinstance(component, nn.Module)]:
            self._known |= {id(part): part for part in (*model.modules(), *model.parameters(), *model.buffers())}
        self.modules = {component for component in self._known.values() if isinstance(component, nn.Module)}

        self._addresses: set[int] | None = None
        """The addresses of the known tensors, since the last `find`."""
        self._classes: dict[type, _Names] = {}
        self._by_member = cache(_names_by_member)  # a model's classes share most of their bases

        roots = [self.names(owner) for owner in owners().values()]
        self._named = set[str]().union(*(root.script for root in roots))
        """The names that the script's methods of the top-level owners mention."""
        self._packages = set[str]().union(*(root.packages for root in roots))
        self.loaded = set[str]().union(*(root.loaded for root in roots))
        """The names that the script's load hooks may set from the framework's checkpoint."""
        self.device = next(
            (component.device for component in self._known.values() if isinstance(component, nn.Parameter)), "cpu"
        )

    def names(self, owner: Any) -> _Names:
        if (kind := type(owner)) not in self._classes:
            self._classes[kind] = _Names(kind, self._load_hooks, self._by_member)
        return self._classes[kind]

    def find(self, is_late: Callable[[str, Any], bool] = lambda _path, _value: False) -> "AttributeSurvey":
        """Look at the attributes as they are now. `is_late` says whether a restart would lack an object."""
        self._addresses = None
        return AttributeSurvey(self, is_late)

    def of(self, path: str, owner: Any) -> dict[str, Any]:
        """Return the attributes of the owner at `path` that may be state."""
        names = self.names(owner)
        is_module = isinstance(owner, nn.Module)
        candidates = {}
        attributes = names.shared | attributes_of(owner)
        is_saved_elsewhere = self._knows_metrics and id(owner) in self._known
        metric_states = _metric_states(owner) if is_module and not is_saved_elsewhere else ()

        for key, value in attributes.items():
            if _is_own_method(owner, key, value):
                continue
            if key in metric_states:
                may_be_state = True
            elif is_module:  # wrappers and engines put attributes of their own on any module
                is_named = key in self._named or key in names.script
                may_be_state = is_named and (bool(names.script) or type(value) in digests.SCALARS)
            else:
                may_be_state = key not in names.framework or holds_tensors(value)
            if may_be_state and not self.is_exempt(f"{path}.{key}", owner) and not self.is_known(value):
                candidates[key] = value
        return candidates

    def is_exempt(self, path: str, owner: Any) -> bool:
        """Whether the attribute at `path` is never saved or restored. Its `owner` is None if it does not exist."""
        if path in self._known_paths:
            return True
        if owner is None:
            return self._exemptions.covers(path)
        key = path.rpartition(".")[2]
        is_declared = key in self.names(owner).ignored or key in declared_transient(owner)
        return is_declared or self._exemptions.covers(path, type(owner))

    def is_script(self, kind: type) -> bool:
        return package_of(kind) in self._packages or is_user_module(kind.__module__)

    def is_owner(self, value: Any) -> bool:
        """Whether it is saved attribute by attribute."""
        kind = type(value)
        has_attributes = kind.__dictoffset__ or hasattr(kind, "__slots__")
        if not has_attributes or kind.__module__ == "builtins" or not may_hold(value):
            return False
        if isinstance(value, CONTAINERS) or is_generator(value) or self.is_known(value):
            return False
        if self.is_script(kind) or isinstance(value, (Namespace, SimpleNamespace)) or is_stateful(value):
            return True
        return is_pure_python(kind) and _is_watched(value) and all(map(is_plain_data, attributes_of(value).values()))

    def is_known(self, value: Any) -> bool:
        """Whether something else saves it, or a step derives it, like FSDP's views of gathered parameters."""
        if type(value) in digests.SCALARS:
            return False
        if id(value) in self._known or isinstance(value, (Dataset, DataLoader, Sampler)):
            return True

        if not isinstance(value, torch.Tensor):
            return isinstance(value, Optimizer) and any(
                optimizer.param_groups is value.param_groups for optimizer in self.optimizers
            )

        if self._addresses is None:
            self._addresses = set(map(address, self._known.values())) - {0}
        # The address 0 means that a tensor has no memory. A larger tensor with a `grad_fn` is an activation.
        freed = digests.is_dense(value) and value.numel() > 0 and not address(value)
        return freed or address(value) in self._addresses or (value.grad_fn is not None and value.numel() > 1)

    def tensors_of(self, module: nn.Module) -> dict[str, torch.Tensor]:
        """Return a module's parameters and buffers by name, without those that another component saves."""
        tensors: dict[str, torch.Tensor] = {}
        for prefix, part in module.named_modules(memo=set(self.modules)):
            named = [*part.named_parameters(prefix, recurse=False), *part.named_buffers(prefix, recurse=False)]
            tensors |= {name: tensor for name, tensor in named if id(tensor) not in self._known}
        return tensors


class AttributeSurvey(Walker):
    """One walk over the owners. `attributes` has what it found, by `owner.attribute`, each after its owner.

    An object with a state_dict() is saved through that, unless it is late: then it has to be built from its attributes.

    `Walker.walk` yields an entry for each value, beginning with the top-level owners, which have no `holder`. It then
    calls two overrides: `items` for what to follow as `path[key]`, and `members` for what to follow as `path.name`. If
    both return None, it does not enter the value. `Walker.fingerprint` calls the overrides `sample`, `of_tensor` and
    `of_object`.
    """

    def __init__(self, source: Attributes, is_late: Callable[[str, Any], bool]) -> None:
        super().__init__()
        self.owners: dict[str, Found] = {}
        self.attributes: dict[str, Found] = {}
        self._source = source
        self._is_late = is_late
        for entry in self.walk(source.owners().items()):
            if entry.is_attribute:
                self.attributes[entry.path] = entry

    def state_of(self, entry: Found) -> tuple[type, type, Any]:
        """Return what differs once an attribute has changed."""
        return type(owner_of(entry)), type(entry.value), self.fingerprint(entry.value, entry.budget)

    def items(self, entry: Found) -> list[tuple[Any, Any]] | None:
        """Follow a container only if it may lead to an owner, and either whole or not at all."""
        container = entry.value
        if self._is_further_module(entry):
            return list(container.named_children()) or None
        if not isinstance(container, (list, tuple, dict, deque)) or not _may_hold_objects(container):
            return None
        return items_of(container) if len(container) <= min(entry.budget, self.max_items) else []

    def members(self, entry: Found) -> Mapping[str, Any] | None:
        """Return the attributes to walk if `entry` is an owner, or None if it is saved whole or only watched.

        For a `meter` of one of the script's classes, with an attribute `count`, the state is found under:

            it has no state_dict(), or is late     callback.meter.count
            it has one                             callback.meter, which is not entered
            it has one, and is an item of a list   callback.meters[0].self and callback.meters[0].count
        """
        rules = self._source
        owner = entry.value
        is_root = entry.holder is None

        if self._is_further_module(entry) and (_metric_states(owner) or is_user_module(type(owner).__module__)):
            if self._is_late(entry.path, owner):
                return None
        elif not is_root and not rules.is_owner(owner):
            is_saved_whole = isinstance(owner, (nn.Module, *CONTAINERS)) or is_generator(owner)
            if _is_watched(owner) and not is_saved_whole and not rules.is_known(owner):
                self.opaque[entry.path] = owner  # `zrun describe` lists these as seen only in part
            return None

        if is_stateful(owner):
            is_built_from_attributes = not is_root and rules.is_script(type(owner)) and self._is_late(entry.path, owner)
            if entry.is_attribute and not is_built_from_attributes:
                return None  # the holder's attribute is saved through this state_dict()
            path = f"{entry.path}.{SELF}"
            if not is_built_from_attributes and not rules.is_exempt(path, owner):
                self.attributes[path] = Found(path, owner, self.budget, entry, SELF)

        self.owners[entry.path] = entry
        return rules.of(entry.path, owner)

    def _is_further_module(self, entry: Found) -> bool:
        """Whether it is a module outside the models. Its parameters and buffers are saved with its holder."""
        return (
            entry.holder is not None and isinstance(entry.value, nn.Module) and not self._source.is_known(entry.value)
        )

    def sample(self, container: Any, budget: int) -> list[tuple[Any, Any]]:
        """Return the items of a container to fingerprint, and fewer of them if the first one holds a tensor."""
        first = next(digests.leaves(items_of(container, 1)[0][1]), None) if container else None
        return super().sample(container, min(budget, _SAMPLED_TENSORS) if torch.is_tensor(first) else budget)

    def of_tensor(self, tensor: torch.Tensor) -> Any:
        return None if self._source.is_known(tensor) else super().of_tensor(tensor)

    def of_object(self, value: Any, budget: int, nesting: int) -> Any:
        if self._source.is_known(value):
            return None
        if isinstance(value, nn.Module):
            return self.fingerprint(self._source.tensors_of(value))
        identity = super().of_object(value, budget, nesting)
        # `paths` has the objects that the walk has entered, whose attributes get fingerprints of their own.
        if id(value) in self.paths or is_generator(value) or not nesting:
            return identity

        if (
            isinstance(value, Iterator)
            and not isinstance(value, io.IOBase)
            and package_of(type(value)) not in _SERVICES
        ):
            return object()  # its position cannot be seen, so it counts as changed
        try:
            return identity, self.fingerprint(self._watched_in(value), budget // 2, nesting - 1)
        except Exception:  # such as a proxy whose target is gone
            return identity

    def _watched_in(self, value: Any) -> Any:
        """Return the visible state of a value that the walk has not entered."""
        if isinstance(value, FunctionType):
            return members_of(value) if is_user_module(value.__module__ or "") else None
        if self._source.is_script(type(value)):
            return None if is_stateful(value) else attributes_of(value)
        if not _is_watched(value):
            return None

        public = {
            name: member if _digest_of_buffer(member) is None else _digest_of_buffer(member)
            for name, member in attributes_of(value).items()
            if "cache" not in name and (not name.startswith("_") or package_of(type(member)) == "ctypes")
        }
        length = None
        with suppress(Exception):
            length = len(value)
        return _digest_of_buffer(value), length, public


def _metric_states(module: nn.Module) -> tuple[str, ...]:
    """Return the attributes that a metric of torchmetrics declares as its state. Its state_dict() omits them."""
    attributes = vars(module)
    return (*attributes.get("_defaults", ()), "_update_count") if "_update_count" in attributes else ()


def owner_of(entry: Found) -> Any:
    """Return the object that has this attribute."""
    assert entry.holder is not None
    return entry.holder.value


def is_stateful(value: Any) -> bool:
    """Whether it is saved through its state_dict(). Data sets and loaders are not: reading restores their position."""
    kind = type(value)
    has_methods = hasattr(kind, "state_dict") and hasattr(kind, "load_state_dict")
    return has_methods and not hasattr(kind, "__iter__") and not isinstance(value, nn.Module)


def holds_tensors(value: Any) -> bool:
    return is_stateful(value) or isinstance(next(digests.leaves(value, 1), None), (torch.Tensor, nn.Module))


def _is_watched(value: Any) -> bool:
    """Whether a change inside this object of another library would be a loss."""
    return isinstance(value, bytearray) or package_of(type(value)) not in FRAMEWORKS | _SERVICES


def _may_hold_objects(container: Any) -> bool:
    """Judge a long container by a sample, so that the rows of a data set are not walked."""
    if len(container) <= _PROBED_ITEMS:
        return True
    probe = Walker()
    values = [item for _, item in probe.sample(container, _PROBED_ITEMS)]
    for _ in range(_PROBED_LEVELS):
        if any(may_hold(member) and not isinstance(member, CONTAINERS) for member in values):
            return True
        containers = [member for member in values if isinstance(member, CONTAINERS)][:_PROBED_ITEMS]
        values = [item for inner in containers for _, item in probe.sample(inner, _PROBED_INNER_ITEMS)]
    return False


def _digest_of_buffer(value: Any) -> int | None:
    """Return a checksum of native memory, such as an `array.array` or a `multiprocessing.Value`."""
    if may_hold(value) and not isinstance(value, CONTAINERS):
        with suppress(TypeError, ValueError, BufferError), memoryview(value) as view:
            return crc32(view.tobytes()) if view.nbytes <= _MAX_BUFFER_BYTES else view.nbytes
    return None
