"""Walks from the loop's variables, and lists what they hold besides the Session's objects."""

from argparse import Namespace
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from functools import cached_property
from numbers import Real
from types import FunctionType, MethodType, SimpleNamespace
from typing import Any, Final

import torch
from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader, Dataset, Sampler

from zrun.restart.models.nested_optimizers import with_nested
from zrun.state.audit.exemptions import Exemptions, declared_transient
from zrun.state.audit.foreign_modules import ForeignModules
from zrun.state.audit.scan_rules import restored_names
from zrun.state.audit.usage import functions_of, module_of
from zrun.state.audit.variables.assignments import FROM_OLD_VALUE, Assignment, source_of
from zrun.state.audit.variables.scopes import LoopScope
from zrun.state.components.train_state import TrainState
from zrun.state.data.object_access import items_of, members_of
from zrun.state.data.walker import Found, Walker
from zrun.watch.process.own_modules import file_of

_SEQUENCES: Final = (list, tuple)
_NOT_ENTERED: Final = (nn.Module, Optimizer, DataLoader, Dataset, Sampler)
_MAX_SEQUENCE_ITEMS: Final = 8
_MAX_TENSORS: Final = 4096
_MAX_BITS: Final = 128
"""A longer integer is a hash or a bit set, and `str` may refuse it."""


class _ScriptWalker(Walker):
    """Enters containers, the script's objects and closures, and one level of a library's object."""

    max_items = 64
    max_entered = 1024
    max_depth = 5

    def __init__(self, is_own: Callable[[str], bool]) -> None:
        super().__init__()
        self._is_own = is_own

    def items(self, entry: Found) -> list[tuple[Any, Any]] | None:
        if isinstance(entry.value, dict):
            items = items_of(entry.value, self.max_items)
        elif type(entry.value) in _SEQUENCES:
            items = items_of(entry.value, _MAX_SEQUENCE_ITEMS)
        else:
            return None
        # `tensors_in` takes a container's tensors together.
        return [(key, item) for key, item in items if _is_inert(item) and not isinstance(item, torch.Tensor)]

    def members(self, entry: Found) -> Mapping[str, Any] | None:
        value = entry.value
        if isinstance(value, (dict, *_SEQUENCES, *_NOT_ENTERED)) or type(value).__module__.startswith("zrun."):
            return None
        if isinstance(value, FunctionType) and not self._is_own(module_of(value)):
            return None

        members = {name: member for name, member in (members_of(value) or {}).items() if _is_inert(member)}
        if isinstance(value, (FunctionType, MethodType, Namespace, SimpleNamespace)) or self.own_classes(value):
            transient = declared_transient(value)
            return {name: member for name, member in members.items() if name not in transient}
        # A library's average has a copy of the model, or a list of tensors.
        return {
            name: member
            for name, member in members.items()
            if not name.startswith("_") and (isinstance(member, nn.Module) or tensors_in(member))
        }

    def own_classes(self, value: Any) -> list[type]:
        return [base for base in type(value).__mro__ if self._is_own(base.__module__)]

    def walk_scopes(self, scopes: list[LoopScope], without: Container[str] = ()) -> Iterator[Found]:
        """Walk from the variables, except those that are named in `without`."""
        limit = self.max_entered
        for scope in scopes:
            self.max_entered = len(self.paths) + limit  # large globals must not crowd out a function's variables
            roots = [
                (name, value)
                for name, value in scope.variables.items()
                if not name.startswith("__") and name not in without and _is_inert(value)
            ]
            for entry in self.walk(roots):
                entry.context = scope
                if _is_number(entry.value) or id(entry.value) not in self.paths:
                    yield entry
                    yield from self._numbers_in(entry)

    def _numbers_in(self, entry: Found) -> Iterator[Found]:
        """Walker yields no scalars from inside a container."""
        if isinstance(entry.value, dict):
            for key, item in items_of(entry.value, self.max_items):
                if _is_number(item) and type(key) is str:
                    yield Found(f"{entry.path}[{key}]", item, 0, holder=entry, key=key, context=entry.context)


class _LoadedPartsWalker(_ScriptWalker):
    """In the Session's objects, it follows only the attributes that a load method mentions. scan.py has the rest."""

    def __init__(self, is_own: Callable[[str], bool], stateful: Iterable[Any]) -> None:
        super().__init__(is_own)
        self._stateful_ids = set(map(id, stateful))

    def members(self, entry: Found) -> Mapping[str, Any] | None:
        members = super().members(entry)
        if members is None or id(entry.value) not in self._stateful_ids:
            return members
        mentioned = restored_names(entry.value)
        return {name: member for name, member in members.items() if name in mentioned}


class VariableWalk(_ScriptWalker):
    """One walk. The `context` of each `Found` is the LoopScope of its variable. An instance keeps the objects alive."""

    def __init__(
        self,
        scopes: list[LoopScope],
        is_own: Callable[[str], bool],
        train_state: TrainState,
        run_state: Mapping[str, Any],
    ) -> None:
        super().__init__(is_own)
        self.scopes = scopes
        self.train_state = train_state
        self.run_state = run_state
        self.foreign_modules = ForeignModules(train_state.models.values(), is_own)
        self.holders: list[Found] = []
        """Modules, tensors, and containers of tensors."""
        self.stepping_names: dict[int, str] = {}
        """By id, the paths of the optimizers and schedulers, also of the exempt ones."""
        self.numbers: list[Found] = []
        """They include None, with which a best score may begin."""

        # Whatever the Session's objects hold is theirs to save, and scan.py checks that they do.
        loader_parts = train_state.loader.components() if train_state.loader is not None else {}
        self._optimizers = with_nested(train_state.optimizers)
        components = train_state.models | self._optimizers | train_state.stateful | {"": run_state}
        self._saved = [entry.value for entry in _ScriptWalker(is_own).walk(components.items())]
        for value in (*self._saved, *loader_parts.values()):
            self.pass_over(value)

        loaded_names = self._loaded_names()
        self._saved += [scope.variables[name] for scope in scopes for name in loaded_names & scope.variables.keys()]

        self._other_optimizers: dict[str, Optimizer] = {}
        exemptions = Exemptions()
        for entry in self.walk_scopes(scopes, without=loaded_names):
            if isinstance(entry.value, (Optimizer, LRScheduler)):
                self.stepping_names.setdefault(id(entry.value), entry.path)
            if _is_exempt(entry, exemptions):
                self.pass_over(entry.value)
            elif _is_number(entry.value):
                self.numbers.append(entry)
            elif isinstance(entry.value, Optimizer):
                self._other_optimizers[key_of(entry)] = entry.value
            elif isinstance(entry.value, (nn.Module, torch.Tensor)) or tensors_in(entry.value):
                self.holders.append(entry)
        self.integers = [entry for entry in self.numbers if type(entry.value) is int]
        self.integers += self._find_integers_left_to_load_methods([run_state, *loader_parts.values()])

    def _find_integers_left_to_load_methods(self, passed_over: list[Any]) -> list[Found]:
        """Return the integers that the first walk has left out, because one of the Session's objects may restore them.

        A load method that mentions a variable may restore only a part of it. A counter can simply be compared.
        """
        stateful = self.train_state.stateful.values()
        if not any(map(self.own_classes, stateful)) and not self._loaded_names():
            return []
        walker = _LoadedPartsWalker(self._is_own, stateful)
        for value in passed_over:
            walker.pass_over(value)

        known_keys = set(map(key_of, self.numbers))
        exemptions = Exemptions()
        integers = []
        for entry in walker.walk_scopes(self.scopes):
            if _is_exempt(entry, exemptions):
                walker.pass_over(entry.value)
            elif type(entry.value) is int and _is_number(entry.value) and key_of(entry) not in known_keys:
                integers.append(entry)
        return integers

    def _loaded_names(self) -> set[str]:
        """Return the names that the script's own load methods mention. They may restore a global or a closure's."""
        methods = [getattr(owner, "load_state_dict", None) for owner in self.train_state.stateful.values()]
        functions = [function for method in methods for function in functions_of(method)]
        own_code = [function.__code__ for function in functions if self._is_own(module_of(function))]
        return {name for code in own_code for name in (*code.co_names, *code.co_freevars)}

    @cached_property
    def saved_tensors(self) -> list[torch.Tensor]:
        tensors: list[Any] = self.train_state.weight_copies()
        for value in self._saved:
            tensors += [*value.parameters(), *value.buffers()] if isinstance(value, nn.Module) else tensors_in(value)
        for optimizer in self._optimizers.values():
            tensors += (parameter for group in optimizer.param_groups for parameter in group["params"])
            tensors += (tensor for state in optimizer.state.values() for tensor in tensors_in(state))
        return tensors

    def has_optimizer_state(self, weight: torch.Tensor) -> bool:
        return any(weight in optimizer.state for optimizer in self._optimizers.values())

    def list_saved_weights(self) -> Iterator[list[torch.Tensor]]:
        """Yield the parameters of each saved module, and the tensors of each saved container, if they may be read."""
        modules = [value for value in self._saved if isinstance(value, nn.Module)]
        unreadable = {id(tensor) for module in modules for tensor in self.foreign_modules.unreadable_tensors(module)}
        for value in self._saved:
            tensors = value.parameters() if isinstance(value, nn.Module) else tensors_in(value)
            yield [tensor for tensor in tensors if id(tensor) not in unreadable]

    def other_optimizers_state(self) -> list[torch.Tensor]:
        """Return the state of the optimizers that the Session lacks. unregistered.py reports each as a whole."""
        states = [vars(optimizer).get("state", {}) for optimizer in with_nested(self._other_optimizers).values()]
        return [tensor for state in states for moments in state.values() for tensor in tensors_in(moments)]

    # What the source says

    def files_of(self, owner: Any) -> set[str]:
        """Return the files whose code is likely to assign an object's attributes."""
        class_files = [file_of(base.__module__) for base in self.own_classes(owner)]
        return {scope.file for scope in self.scopes} | {file for file in class_files if file is not None}

    def running_scope(self, assignment: Assignment) -> LoopScope | None:
        place = (assignment.file, assignment.function)
        return next((scope for scope in self.scopes if (scope.file, scope.function) == place), None)

    def assignments_in_training(self, entry: Found) -> list[Assignment]:
        """Return the assignments to a variable, attribute or item that may run again while the loop does."""
        return [write for write in self.writes_in_training(entry) if not write.is_in_place]

    def has_new_holder(self, entry: Found) -> bool:
        """Whether the training has a line such as `meter = Meter()`, which resets all that the object holds."""
        forms = {other.form for holder in entry.holders() for other in self.assignments_in_training(holder)}
        return not forms <= FROM_OLD_VALUE

    def writes_in_training(self, entry: Found) -> list[Assignment]:
        """Return `assignments_in_training`, and also the writes in place."""
        if entry.holder is None:
            scope = entry.context
            named = source_of(scope.file).variables.get(entry.path, [])
            assignments = [other for other in named if other.function == scope.function or other.is_shared]
        else:
            owner = entry.holder.value
            class_names = {None, *(base.__name__ for base in type(owner).__mro__)}
            named = [other for file in self.files_of(owner) for other in source_of(file).members.get(entry.key, [])]
            assignments = [other for other in named if other.owner in class_names]
        return list(filter(self.may_repeat, assignments))

    def may_repeat(self, assignment: Assignment) -> bool:
        scope = self.running_scope(assignment)
        if scope is None:
            return assignment.function not in {"__init__", "__post_init__"}
        return scope.is_called_in_loop or any(scope.line in lines for lines in assignment.loops)


def key_of(entry: Found) -> str:
    """Return a name such as `main:state.step`, which is the same in each attempt."""
    return f"{entry.context.function}:{entry.path}"


def tensors_in(value: Any) -> list[torch.Tensor]:
    """Return the tensors directly in a container. A tensor stands for itself."""
    if isinstance(value, torch.Tensor):
        return [value]
    if not (isinstance(value, dict) or type(value) in _SEQUENCES):
        return []
    if not any(issubclass(type(item), torch.Tensor) for _, item in items_of(value, _MAX_SEQUENCE_ITEMS)):
        return []  # it may be a long list of samples
    return [item for _, item in items_of(value, _MAX_TENSORS) if issubclass(type(item), torch.Tensor)]


def _is_exempt(entry: Found, exemptions: Exemptions) -> bool:
    return exemptions.covers(entry.path, type(entry.holder.value) if entry.holder else None)


def _is_number(value: Any) -> bool:
    kind = type(value)
    if kind is int:
        return bool(value.bit_length() <= _MAX_BITS)
    return value is None or kind is float or (kind.__module__ == "numpy" and issubclass(kind, Real))


def _is_inert(value: Any) -> bool:
    """Whether `isinstance` runs none of the value's code. It would make a lazy proxy load its object."""
    kind = type(value)
    overrides_class = any("__class__" in vars(base) for base in kind.__mro__[:-1])
    is_weak_proxy = kind.__module__ == "weakref"
    return not (overrides_class or is_weak_proxy or isinstance(kind.__getattribute__, FunctionType))
