"""What the module, the callbacks and the data module have accumulated during training.

Their `on_save_checkpoint` hooks are never called for a snapshot, because they may write files. Instead, the state is
what `state_dict()` returns, plus their attributes: tensors and modules through Holdings, and here the plain values of
the script's own classes, once they have changed.
"""

import collections
from collections.abc import Callable, Iterator
from contextlib import suppress
from copy import deepcopy
from functools import cache
from types import SimpleNamespace
from typing import Any, Final

import torch
from torch import nn
from torch.optim import Optimizer
from torch.utils._pytree import tree_leaves, tree_map_only

from zrun.core.errors import CheckpointError
from zrun.data.digests import is_array, is_dense
from zrun.data.sampler_state import has_state_dict
from zrun.integrations.lightning import moved_folder
from zrun.integrations.resume.holdings import Holdings
from zrun.integrations.resume.model_changes import NOT_RESTORED
from zrun.state.tensors.values import encode
from zrun.worker.audit.usage import code_of, usage_of
from zrun.worker.rank.context import current_rank

MAX_ITEMS: Final = 4096
"""A longer container is a history or a data set, and is not saved."""
_CONTAINERS: Final = (list, tuple, set, dict, collections.deque)
_MODULE_INTERNALS: Final = frozenset(vars(nn.Module()))
_LIGHTNING: Final = ("lightning", "pytorch_lightning")
_CHECKPOINT_COUNTERS: Final = ("_last_global_step_saved", "_last_checkpoint_saved", "_defer_save_until_validation")


class HookState:
    """An extra. Loading only keeps the state, for `restore`."""

    def __init__(self, trainer: Any) -> None:
        self.obstacle: str | None = None
        """Set once there is state that Lightning's checkpoints hold and zrun's cannot."""
        self._trainer = trainer
        self._saved: dict[str, Any] = {}
        self._initial: dict[str, dict[str, Any]] = {}
        """The signatures of the attributes when training began."""
        self._views: dict[str, SimpleNamespace] | None = None
        self._holdings = Holdings(dict, ())

    def begin(self, known: list[Any]) -> Holdings:
        """Call after `on_train_start`. Returns the extra for tensors. Raises CheckpointError for an obstacle."""
        for name, owner in self._script_objects():
            self._initial[name] = {key: _signature(value) for key, value in _tracked_attributes(owner)}
        self._holdings = Holdings(lambda: self._views or self._tensor_holders(), known)
        self.state_dict()
        if self.obstacle is not None:
            raise CheckpointError(self.obstacle)
        return self._holdings

    def _owners(self) -> dict[str, Any]:
        """Named by class, because ranks may have different callbacks."""
        found: dict[str, Any] = {}
        for owner in (self._trainer.lightning_module, self._trainer.datamodule, *self._trainer.callbacks):
            name = type(owner).__name__
            while name in found:
                name += "+"
            if owner is not None and not type(owner).__module__.startswith("zrun."):
                found[name] = owner
        return found

    def _script_objects(self) -> Iterator[tuple[str, Any]]:
        _, *modules = self._trainer.lightning_module.named_modules(prefix="module")
        return ((name, one) for name, one in (*self._owners().items(), *modules) if _tracked(type(one)))

    def _is_holder(self, owner: Any) -> bool:
        holders = (self._trainer.lightning_module, *self._trainer.callbacks)
        return any(owner is one for one in holders) and not moved_folder.is_model_checkpoint(owner)

    def _tensor_holders(self) -> dict[str, SimpleNamespace]:
        """Views of the module and the callbacks, without the tensors that a callback's state_dict() has."""
        views = {}
        for name, owner in self._owners().items():
            if self._is_holder(owner):
                exported = set() if isinstance(owner, nn.Module) else _addresses(owner.state_dict())
                attributes = _tracked_attributes(owner) if isinstance(owner, nn.Module) else _attributes(owner)
                kept = {key: one for key, one in attributes if not (exported and _is_among(one, exported))}
                views[name] = SimpleNamespace(**kept)
        return views

    # Saving

    def state_dict(self) -> dict[str, Any]:
        exported = {}
        for name, owner in self._owners().items():
            self._check_load_hook(name, owner)
            if not isinstance(owner, nn.Module) and (state := owner.state_dict()):
                try:
                    encode(state, f"{name}.state_dict()", {})
                except CheckpointError as error:
                    self.obstacle, state = str(error), None
                exported[name] = state
        counters = {
            name: {key: vars(owner)[key] for key in _CHECKPOINT_COUNTERS if key in vars(owner)}
            for name, owner in self._owners().items()
            if moved_folder.is_model_checkpoint(owner)
        }
        changed = {name: found for name, owner in self._script_objects() if (found := self._changed(name, owner))}
        return {"exported": exported, "counters": counters, "changed": changed}

    def _check_load_hook(self, name: str, owner: Any) -> None:
        """The attributes that the script's `on_load_checkpoint` sets must be saved without its help."""
        mentioned = _in_load_hook(type(owner))
        for key, value in _attributes(owner) if mentioned else ():
            if key in mentioned and not (_is_plain(value) or _is_held(value) or callable(value)):
                self.obstacle = f"{name}.on_load_checkpoint restores {key}, a {type(value).__name__}"

    def _changed(self, name: str, owner: Any) -> dict[str, Any]:
        """`values` are the plain attributes that have changed, and `created` the names of other new ones."""
        initial, values, created = self._initial.setdefault(name, {}), {}, []
        for key, value in _tracked_attributes(owner):
            if key in initial and initial[key] == _signature(value):
                continue
            if not _is_plain(value):
                created += [key] if initial.get(key) in (None, _signature(None)) else []
            elif not (_is_held(value) and self._is_holder(owner)):
                values[key] = _detached(value)
                initial[key] = object()  # saved from now on, even if it returns to its first value
        on_host = [key for key, value in values.items() if all(one.is_cpu for one in _tensors(value))]
        return {"values": values, "created": created, "on_host": on_host} if values else {}

    # Restoring

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._saved = state

    def restore(self, *, final: bool, finished: bool = False) -> None:
        """Unless it is `final`, the hooks that run next may change the state, and create what is still missing.

        Once training is `finished`, what they would have created is no loss.
        """
        saved, owners = self._saved if final else deepcopy(self._saved), self._owners()
        if final:
            self._restore_tensors(owners)
        for name, owner in self._script_objects():
            if name in saved["changed"]:
                self._restore_values(name, owner, saved["changed"][name], report=final and not finished)
        for name in saved["exported"].keys() & owners.keys():
            if (state := saved["exported"][name]) is None:
                _report(f"the state of {name} could not be saved")
                continue
            if moved_folder.is_model_checkpoint(owners[name]):
                state = self._saved["exported"][name] = moved_folder.carry_over(self._trainer, owners[name], state)
                vars(owners[name]).update(saved["counters"][name])
            owners[name].load_state_dict(state if final else deepcopy(state))
        if final:
            self._saved = {}

    def _restore_tensors(self, owners: dict[str, Any]) -> None:
        self._views = views = self._tensor_holders()
        self._holdings.apply()
        self._views = None
        for name, view in views.items():
            vars(owners[name]).update(vars(view))

    def _restore_values(self, name: str, owner: Any, saved: dict[str, Any], *, report: bool) -> None:
        """A flag or a counter may say that an object exists. If it does not, the owner has to start over."""
        if missing := [key for key in saved["created"] if vars(owner).get(key) is None]:
            if report:
                _report(f"{name}.{missing[0]} cannot be saved, so {', '.join(saved['values'])} are not restored")
            return
        device = self._trainer.strategy.root_device
        for key, value in saved["values"].items():
            moved = value if key in saved["on_host"] else tree_map_only(torch.Tensor, lambda one: one.to(device), value)
            _assign(vars(owner), key, moved)
            self._initial[name][key] = object()


def _report(what: str) -> None:
    hint = "Create such objects before the first step, and keep their state in numbers, strings and tensors."
    current_rank().report_risk(NOT_RESTORED, what, hint)


def _assign(attributes: dict[str, Any], key: str, value: Any) -> None:
    """Fill a list or dict in place, because the script may refer to it elsewhere."""
    live = attributes.get(key)
    if isinstance(live, list) and isinstance(value, list):
        live[:] = value
    elif isinstance(live, dict) and isinstance(value, dict):
        live.clear()
        live.update(value)
    else:
        attributes[key] = value


def _attributes(owner: Any) -> Iterator[tuple[str, Any]]:
    outputs = usage_of(type(owner)).outputs
    for key, value in list(vars(owner).items()):
        if not (key in _MODULE_INTERNALS or key in outputs or "cache" in key or _is_derived(value)):
            yield key, value


def _is_derived(value: Any) -> bool:
    """FSDP leaves views of gathered parameters on a module, and frees their memory."""
    if isinstance(value, torch.Tensor):
        return value.grad_fn is not None or (is_dense(value) and not value.untyped_storage().nbytes())
    return isinstance(value, Optimizer)


def _tracked_attributes(owner: Any) -> Iterator[tuple[str, Any]]:
    """Without those that Lightning, torch and DeepSpeed keep on the script's objects."""
    return ((key, value) for key, value in _attributes(owner) if key in _tracked(type(owner)))


def _names_used(kind: type) -> frozenset[str]:
    return usage_of(kind).mentioned | _names_in_load_hook(kind)


def _names_in_load_hook(kind: type) -> frozenset[str]:
    """The names that `on_load_checkpoint` uses, also in an installed package, but not in Lightning itself."""
    bases = [base for base in kind.__mro__ if base.__module__.partition(".")[0] not in _LIGHTNING]
    hooks = (vars(base).get("on_load_checkpoint") for base in bases)
    return frozenset(name for hook in hooks for code in code_of(hook) for name in code.co_names)


_tracked: Callable[[type], frozenset[str]] = cache(_names_used)
_in_load_hook: Callable[[type], frozenset[str]] = cache(_names_in_load_hook)


def _signature(value: Any, depth: int = 2) -> object:
    """Changes when a plain value changes. A tensor or another object stands for itself."""
    if isinstance(value, _CONTAINERS) and depth and len(value) <= MAX_ITEMS:
        items = (*value, *value.values()) if isinstance(value, dict) else value
        return [_signature(item, depth - 1) for item in items]
    if isinstance(value, torch.Tensor):
        return id(value), 0 if value.is_inference() else value._version  # noqa: SLF001 - counts changes in place
    if is_array(value) and value.size <= MAX_ITEMS:
        return value.tobytes()
    return repr(value) if value is None or isinstance(value, (int, float, str)) else id(value)


def _is_plain(value: Any) -> bool:
    if isinstance(value, _CONTAINERS) and len(value) > MAX_ITEMS:
        return False
    tensors: dict[str, torch.Tensor] = {}
    with suppress(CheckpointError, RecursionError):
        encode(value, "", tensors)
        return len(tensors) <= MAX_ITEMS
    return False


def _is_held(value: Any) -> bool:
    """Whether Holdings saves such an attribute."""
    if type(value) in {list, dict}:
        items = value.values() if isinstance(value, dict) else value
        return 0 < len(value) <= MAX_ITEMS and all(isinstance(item, torch.Tensor) for item in items)
    return isinstance(value, (torch.Tensor, nn.Module)) or has_state_dict(value)


def _detached(value: Any) -> Any:
    return tree_map_only(torch.Tensor, torch.Tensor.detach, value) if _tensors(value) else value


def _tensors(value: Any) -> list[torch.Tensor]:
    return [leaf for leaf in tree_leaves(value) if isinstance(leaf, torch.Tensor)]


def _addresses(value: Any) -> set[int]:
    return {tensor.data_ptr() for tensor in _tensors(value)}


def _is_among(value: Any, addresses: set[int]) -> bool:
    own = _addresses(value.state_dict() if isinstance(value, nn.Module) else value)
    return bool(own) and own <= addresses
