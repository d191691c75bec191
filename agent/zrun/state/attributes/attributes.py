"""Decides in which attributes a training under Trainer or Lightning may keep state. survey.py applies these rules.

Say that a callback counts tokens in `self.tokens`, and refers to the model as `self.model`. The callback is an *owner*,
which is saved attribute by attribute. `tokens` may be state. `model` is left out because it is *known*, which means
that another part of zrun saves it.

Here the *script* is any code other than the frameworks', so it includes TRL. A method *mentions* an attribute if the
attribute's name occurs in its code. That tells the script's attributes from a framework's on the same object.
"""

from argparse import Namespace
from collections.abc import Callable, Collection, Iterable
from functools import cache
from types import MethodType, SimpleNamespace
from typing import Any, Final

import torch
from torch import nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader, Dataset, Sampler

from zrun.state.attributes.class_names import ClassNames, names_by_member, package_of
from zrun.state.attributes.fingerprints import is_stateful, is_watched
from zrun.state.audit.exemptions import Exemptions, declared_transient
from zrun.state.data.object_access import attributes_of, is_pure_python
from zrun.state.data.sampler_state import is_plain_data
from zrun.state.data.walker import CONTAINERS, Found, Walker, is_random_generator, is_walkable
from zrun.watch.objects import digests
from zrun.watch.objects.shards import address
from zrun.watch.process.own_modules import is_user_module

SELF: Final = "self"
"""As an attribute's name, it stands for the owner's own state_dict()."""
MAX_VALUES: Final = Walker.budget
"""An attribute with more values than this is taken for a history or a data set."""
MAX_TENSORS: Final = 4096


def by_class(owners: Iterable[Any]) -> dict[str, Any]:
    """Name callbacks by class and not by position, because ranks may have different ones."""
    by_name: dict[str, Any] = {}
    for owner in (candidate for candidate in owners if candidate is not None):
        name = type(owner).__name__
        while name in by_name:
            name += "+"
        by_name[name] = owner
    return by_name


class Attributes:
    """The rules for one training. `of` picks an owner's attributes, and `is_owner` says which of them to look into.

    `owners()` gives the top-level owners by name: the trainer, the callbacks, the collator, the data module and the
    model's modules. `known` has the objects that are saved elsewhere, and `known_paths` names such attributes.
    With `knows_metrics`, another component also saves the states of the metrics inside the known models.
    `load_hooks` names the methods in which an owner restores itself from the framework's checkpoint.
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
        # All parts of a known model are known too.
        for model in [component for component in self._known.values() if isinstance(component, nn.Module)]:
            self._known |= {id(part): part for part in (*model.modules(), *model.parameters(), *model.buffers())}
        self.modules = {component for component in self._known.values() if isinstance(component, nn.Module)}

        self._addresses: set[int] | None = None
        """The known tensors' addresses, which `is_saved_elsewhere` collects on demand to recognize their views."""
        # These caches are not global: a class's methods may refer to the model, which must not outlive the training.
        self._classes: dict[type, ClassNames] = {}
        self._by_member = cache(names_by_member)  # a model's classes share most of their bases

        roots = [self.names(owner) for owner in owners().values()]
        self._script_names = set[str]().union(*(root.script_names for root in roots))
        """The names that the script's methods of the top-level owners mention."""
        self._packages = set[str]().union(*(root.packages for root in roots))
        """The packages, other than the frameworks, that define the top-level owners' classes and their bases."""
        self.load_hook_names = set[str]().union(*(root.load_hook_names for root in roots))
        """The names that the script's load hooks may set from the framework's checkpoint."""
        self.device = next(
            (component.device for component in self._known.values() if isinstance(component, nn.Parameter)), "cpu"
        )

    def names(self, owner: Any) -> ClassNames:
        """Return the names that the methods of the owner's class mention, split into the script's and a framework's."""
        if (kind := type(owner)) not in self._classes:
            self._classes[kind] = ClassNames(kind, self._load_hooks, self._by_member)
        return self._classes[kind]

    def forget_addresses(self) -> None:
        """Call before each survey, since the known tensors may have got other memory."""
        self._addresses = None

    def of(self, path: str, owner: Any) -> dict[str, Any]:
        """Return the attributes of the owner at `path` that may be state."""
        names = self.names(owner)
        is_module = isinstance(owner, nn.Module)
        candidates = {}
        attributes = names.mutable_class_attributes | attributes_of(owner)
        # The sums and counts of a torchmetrics Metric are always state, unless another component saves them.
        is_metric_known = self._knows_metrics and id(owner) in self._known
        metric_states = metric_state_names(owner) if is_module and not is_metric_known else ()

        for key, value in attributes.items():
            if _is_own_method(owner, key, value):
                continue
            if key in metric_states:
                may_be_state = True
            elif is_module:
                # Wrappers and engines put attributes of their own on any module, so the script must mention this one.
                # On a stock module such as nn.Dropout, only a scalar counts, like a `p` that a callback changes.
                is_mentioned = key in self._script_names or key in names.script_names
                is_script_module = bool(names.script_names)
                may_be_state = is_mentioned and (is_script_module or type(value) in digests.SCALARS)
            else:
                # An attribute that only a framework's methods mention is left to it, unless it holds tensors.
                may_be_state = key not in names.framework_only_names or holds_tensors(value)

            if may_be_state and not self.is_exempt(f"{path}.{key}", owner) and not self.is_saved_elsewhere(value):
                candidates[key] = value
        return candidates

    def is_exempt(self, path: str, owner: Any) -> bool:
        """Whether the attribute at `path` is never saved or restored. Its `owner` is None if it does not exist."""
        if path in self._known_paths:
            return True
        if owner is None:
            return self._exemptions.covers(path)
        key = path.rpartition(".")[2]
        # Its class's code may show that it is no state, like an output that nothing reads, or the owner may say so.
        is_declared = key in self.names(owner).ignored or key in declared_transient(owner)
        return is_declared or self._exemptions.covers(path, type(owner))

    def is_script(self, kind: type) -> bool:
        """Whether the script defines this class."""
        return package_of(kind) in self._packages or is_user_module(kind.__module__)

    def is_owner(self, value: Any) -> bool:
        """Whether an object that an owner holds is an owner too."""
        kind = type(value)
        has_attributes = kind.__dictoffset__ or hasattr(kind, "__slots__")
        if not has_attributes or kind.__module__ == "builtins" or not is_walkable(value):
            return False  # there is nothing to look into, as in a number or a function
        # A list or an RNG is saved as one value, and not attribute by attribute. A known object is not saved here.
        if isinstance(value, CONTAINERS) or is_random_generator(value) or self.is_saved_elsewhere(value):
            return False
        # These are, for example, the script's own meter, its parsed arguments, and an EMA with a state_dict().
        if self.is_script(kind) or isinstance(value, (Namespace, SimpleNamespace)) or is_stateful(value):
            return True
        # Another library's object is an owner only if all of its state is in attributes, and those are plain data.
        return is_pure_python(kind) and is_watched(value) and all(map(is_plain_data, attributes_of(value).values()))

    def is_saved_elsewhere(self, value: Any) -> bool:
        """Whether something else saves it, or a step derives it, like FSDP's views of gathered parameters."""
        if type(value) in digests.SCALARS:
            return False
        if id(value) in self._known or isinstance(value, (Dataset, DataLoader, Sampler)):
            return True

        if not isinstance(value, torch.Tensor):
            # A wrapper shares its `param_groups` with the optimizer inside, so either one makes the other known.
            return isinstance(value, Optimizer) and any(
                optimizer.param_groups is value.param_groups for optimizer in self.optimizers
            )

        if self._addresses is None:
            self._addresses = set(map(address, self._known.values())) - {0}
        # The address 0 means that a tensor has no memory, as when FSDP has freed the parameter that it views.
        is_freed = digests.is_dense(value) and value.numel() > 0 and not address(value)
        if is_freed or address(value) in self._addresses:
            return True
        # An activation is recomputed in each step. A scalar with a `grad_fn` may be state, such as a sum of losses.
        return value.grad_fn is not None and value.numel() > 1

    def tensors_of(self, module: nn.Module) -> dict[str, torch.Tensor]:
        """Return a module's parameters and buffers by name, without those that another component saves."""
        tensors: dict[str, torch.Tensor] = {}
        # `named_modules` skips the modules in its `memo`.
        for prefix, part in module.named_modules(memo=set(self.modules)):
            named = [*part.named_parameters(prefix, recurse=False), *part.named_buffers(prefix, recurse=False)]
            tensors |= {name: tensor for name, tensor in named if id(tensor) not in self._known}
        return tensors


def _is_own_method(owner: Any, key: str, value: Any) -> bool:
    """Whether the attribute only repeats the class's method, as `forward` does once Lightning has redirected it."""
    return type(value) is MethodType and value.__self__ is owner and value.__func__ is getattr(type(owner), key, None)


def metric_state_names(module: nn.Module) -> tuple[str, ...]:
    """Return the attributes that a metric of torchmetrics declares as its state. Its state_dict() omits them."""
    attributes = vars(module)
    return (*attributes.get("_defaults", ()), "_update_count") if "_update_count" in attributes else ()


def owner_of(entry: Found) -> Any:
    """Return the object that has this attribute."""
    assert entry.holder is not None
    return entry.holder.value


def holds_tensors(value: Any) -> bool:
    return is_stateful(value) or isinstance(next(digests.leaves(value, 1), None), (torch.Tensor, nn.Module))
