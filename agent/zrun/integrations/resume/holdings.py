"""Saves the training state that a trainer and its callbacks keep in attributes, such as averaged weights.

An attribute counts if it is a module, an object with `state_dict` and `load_state_dict`, a tensor, or a flat list or
dict of tensors. Plain values do not: restoring a flag such as `initialized` would break the object that set it.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final

import torch
from torch import nn

from zrun.core.errors import CheckpointError
from zrun.data.digests import leaves
from zrun.integrations.resume.model_changes import NOT_RESTORED
from zrun.state.tensors.values import encode
from zrun.worker.rank.context import current_rank

_MAX_TENSORS: Final = 4096
"""A longer container is a history or a data set."""
_SELF: Final = "self"


class Holdings:
    """An extra for the attributes of `owners()`, without the `known` objects, which are saved as other components.

    Callbacks often create such state when training begins, after the restore. It is therefore kept until `apply`.
    """

    def __init__(self, owners: Callable[[], Mapping[str, Any]], known: Iterable[Any]) -> None:
        self._owners = owners
        self._known = [one for one in known if one is not None]
        for module in [one for one in self._known if isinstance(one, nn.Module)]:
            self._known += [*module.modules(), *module.parameters(), *module.buffers()]
        self._ids = set(map(id, self._known))
        self._restored: dict[str, Any] = {}

    def state_dict(self) -> dict[str, Any]:
        state: dict[str, Any] = {}
        for path, _, value in self._attributes():
            try:
                if (held := self._state_of(path, value)) is not None:
                    state[path] = held | {"on_cpu": _is_on_cpu(held.get("tensors"))}
            except Exception as error:  # from a state_dict() of the script; the rest is still worth saving
                state[path] = {"omitted": str(error)}
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._restored = state

    def apply(self) -> None:
        """Put the restored state into the attributes, and report what does not fit."""
        restored, self._restored = self._restored, {}
        live = {path: value for path, _, value in self._attributes()} if restored else {}
        for path, held in restored.items():
            try:
                self._put(path, live.get(path), held)
            except Exception as error:  # from a load_state_dict() of the script
                current_rank().report_risk(
                    NOT_RESTORED,
                    f"{path} was not restored: {error}",
                    "Create it before the first step, and keep only numbers, strings and tensors in its state_dict().",
                )

    def _attributes(self) -> Iterator[tuple[str, Any, Any]]:
        for name, owner in self._owners().items():
            if _is_stateful(owner):
                yield f"{name}.{_SELF}", owner, owner
                continue
            for key, value in list(getattr(owner, "__dict__", {}).items()):
                if id(value) not in self._ids and "data" not in key:
                    yield f"{name}.{key}", owner, value

    def _state_of(self, path: str, value: Any) -> dict[str, Any] | None:
        if isinstance(value, nn.Module):
            tensors = dict(self._tensors_of(value))
            return {"module": {name: tensor.detach() for name, tensor in tensors.items()}} if tensors else None
        if _is_stateful(value):
            encode(state := value.state_dict(), path, {})
            return {"state": state}
        if isinstance(value, torch.Tensor):
            return {"tensors": value.detach()}
        if type(value) not in {list, dict} or not 0 < len(value) <= _MAX_TENSORS:
            return None
        items = value.values() if isinstance(value, dict) else value
        if not all(isinstance(item, torch.Tensor) and id(item) not in self._ids for item in items):
            return None
        if isinstance(value, list):
            return {"tensors": [item.detach() for item in value]}
        if not all(type(key) is str for key in value):
            raise CheckpointError("its keys are not strings")
        return {"tensors": {key: item.detach() for key, item in value.items()}}

    def _tensors_of(self, module: nn.Module) -> Iterator[tuple[str, torch.Tensor]]:
        for prefix, part in module.named_modules(memo={one for one in self._known if isinstance(one, nn.Module)}):
            for named in (part.named_parameters, part.named_buffers):
                yield from (item for item in named(prefix, recurse=False) if id(item[1]) not in self._ids)

    def _put(self, path: str, live: Any, held: dict[str, Any]) -> None:
        if "omitted" in held:
            raise CheckpointError(held["omitted"])
        if "tensors" in held:
            name, _, key = path.rpartition(".")
            device = torch.device("cpu") if held["on_cpu"] else self._device()
            vars(self._owners()[name])[key] = _merged(live, held["tensors"], device)
        elif live is None:
            raise CheckpointError("it does not exist when training begins")
        elif "state" in held:
            live.load_state_dict(held["state"])
        else:
            tensors = dict(self._tensors_of(live))
            for name, saved in held["module"].items():
                tensors[name].detach().copy_(saved)

    def _device(self) -> torch.device:
        return next((one.device for one in self._known if isinstance(one, nn.Parameter)), torch.device("cpu"))


def _is_stateful(value: Any) -> bool:
    """Data sets and loaders are not: their position is restored by reading."""
    kind = type(value)
    return hasattr(kind, "state_dict") and hasattr(kind, "load_state_dict") and not hasattr(kind, "__iter__")


def _is_on_cpu(tensors: Any) -> bool:
    return all(leaf.is_cpu for leaf in leaves(tensors) if isinstance(leaf, torch.Tensor))


def _merged(live: Any, saved: Any, device: torch.device) -> Any:
    """Return `saved`, in the memory of `live` as far as that fits. Other tensors go to `device`."""
    if isinstance(saved, dict):
        target = live if isinstance(live, dict) else {}
        target.update({key: _merged(target.get(key), item, device) for key, item in saved.items()})
        return target
    if isinstance(saved, list):
        items = live if isinstance(live, list) else []
        items[:] = [_merged(items[at] if at < len(items) else None, item, device) for at, item in enumerate(saved)]
        return items
    if not isinstance(live, torch.Tensor):
        return saved.to(device)
    if (live.shape, live.dtype) != (saved.shape, saved.dtype):
        return saved.to(live.device)
    live.detach().copy_(saved)
    return live
