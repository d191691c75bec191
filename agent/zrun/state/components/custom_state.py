"""State that a module or optimizer adds through its own state_dict() or through state_dict hooks.

Tensors that are already saved by name (parameters, buffers, optimizer state) are stored as references.

For example, a quantized layer's state_dict() adds the scales of its weight. The JSON value `custom/<name>` then holds:

    entries       the [key, value] pairs of that state_dict(), with a name in the place of each tensor
    references    for each of those tensors that is saved elsewhere, the name under which it is
"""

import inspect
from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Any, Final

import torch

from zrun.core.errors import CheckpointError, message_of
from zrun.state.tensors import placement
from zrun.state.tensors.reader import CheckpointReader
from zrun.state.tensors.values import decode, encode
from zrun.watch.objects.digests import is_dense
from zrun.watch.objects.shards import Replication, Shard, local_of, make_shard

_KNOWN_PACKAGES: Final = ("torch.", "accelerate.")
"""Packages whose state_dict() methods and hooks return only what is saved by name."""
_POST_HOOKS: Final = ("_state_dict_hooks", "_optimizer_state_dict_post_hooks")
_PRE_HOOKS: Final = ("_state_dict_pre_hooks", "_optimizer_state_dict_pre_hooks")


def overrides_state_dict(kind: type) -> bool:
    return any(
        ("state_dict" in vars(base) or "_save_to_state_dict" in vars(base))
        and not base.__module__.startswith(_KNOWN_PACKAGES)
        for base in kind.__mro__
    )


def has_custom_state(owner: Any) -> bool:
    return overrides_state_dict(type(owner)) or has_custom_hooks(owner)


def has_custom_hooks(owner: Any) -> bool:
    """Whether this object changes the state_dict() that its class has."""
    attributes = vars(owner)
    hooks = []
    for table in filter(None, map(attributes.get, _POST_HOOKS + _PRE_HOOKS)):
        hooks += table.values()
    if "state_dict" in attributes:  # as after `model.state_dict = ...`
        hooks.append(attributes["state_dict"])
    return not all(map(_is_from_known_package, hooks))


def _is_from_known_package(hook: Any) -> bool:
    function = getattr(hook, "func", hook)  # unwraps a functools.partial
    return str(getattr(function, "__module__", "")).startswith(_KNOWN_PACKAGES)


class CustomState:
    """Saves and restores the state_dict() of `owner`, which is a module or an optimizer.

    `standard` has the keys to leave out: those of a module's parameters and buffers, which are saved elsewhere.
    """

    def __init__(self, name: str, owner: Any, standard: Collection[str] = ()) -> None:
        self.key = f"custom/{name}"
        self._name = name.rstrip("/")
        self._owner = owner
        self._standard = standard

    def save(self, known: Mapping[Any, str], shards: list[Shard], values: dict[str, Any]) -> list[str]:
        """Add the state to `shards` and `values`, and return the reasons why parts of it are missing.

        `shards` are the checkpoint's tensors, and `values` its JSON data. `known` maps the memory location of each
        tensor that is saved already to its name; see `by_location`.
        """
        entries: list[Any] = []
        references: dict[str, str] = {}
        values[self.key] = {"entries": entries, "references": references}
        try:
            state = dict(self._owner.state_dict())
        except Exception as error:  # the standard state is still worth saving
            return [f"state_dict() of {self._name} raised {type(error).__name__}: {message_of(error)}"]

        # `encode` returns JSON with a unique name in the place of each tensor, and adds those tensors to this dict.
        tensors: dict[str, torch.Tensor] = {}
        problems = []
        for entry_key, value in state.items():
            if entry_key in self._standard:
                continue
            count_before = len(tensors)
            try:
                entries.append([encode(entry_key, self.key), encode(value, f"{self.key}/{entry_key}", tensors)])
            except CheckpointError as error:
                # The user knows the owner's name, but not the prefix "custom/".
                problems.append(str(error).replace(self.key, self._name, 1))
                while len(tensors) > count_before:  # the entry is left out, and so are its tensors
                    tensors.popitem()

        for name, tensor in tensors.items():
            if (saved_name := known.get(_location(tensor))) is not None:
                references[name] = saved_name
            else:
                shards.append(make_shard(name, tensor, Replication.OWN))
        return problems

    def load(self, source: CheckpointReader, live: Mapping[str, torch.Tensor]) -> None:
        """Pass the saved state to the owner's load_state_dict(). `live` has the tensors restored so far, by name."""
        saved = source.values.get(self.key)
        if saved is None:  # the owner had no custom state at the save
            return

        # The owner's present tensors serve as templates, which show how to shard the loaded ones. `encode` is called
        # only to collect them, under the same names as in `save`.
        state: dict[Any, Any] = {}
        templates: dict[str, torch.Tensor] = {}
        with suppress(Exception):  # it may have no state before training
            state = self._owner.state_dict().copy()
            encode(state, self.key, templates)
        if not state and not saved["entries"]:
            return

        def load_tensor(name: str) -> torch.Tensor:
            saved_name = saved["references"].get(name, name)
            if saved_name in live:
                return live[saved_name].detach()
            return placement.read(source, saved_name, templates.get(name))

        # `state` still has the owner's standard entries, which have been restored by name already.
        state.update(decode(saved["entries"], load_tensor))
        load = self._owner.load_state_dict
        if "strict" in inspect.signature(load).parameters:  # a module's has it, and an optimizer's does not
            load(state, strict=False)
        else:
            load(state)


class OmittedState(CustomState):
    """Only reports the state as missing, because under an engine such as DeepSpeed, state_dict() gathers the model."""

    def save(self, known: Mapping[Any, str], shards: list[Shard], values: dict[str, Any]) -> list[str]:  # noqa: ARG002
        return [f"the custom state_dict() of the sharded {self._name}; return further state from get_extra_state()"]

    def load(self, source: CheckpointReader, live: Mapping[str, torch.Tensor]) -> None:
        pass


def by_location(tensors: Mapping[str, torch.Tensor]) -> dict[Any, str]:
    """An index in which `CustomState.save` finds the name of a tensor from any alias of it."""
    return {_location(tensor): name for name, tensor in tensors.items()}


def _location(tensor: torch.Tensor) -> Any:
    """Return a key that is equal for a tensor and its detached alias, which is what state_dict() returns."""
    local = local_of(tensor)
    if not is_dense(local):
        return id(tensor)
    return local.device, local.data_ptr(), local.dtype, tensor.shape, local.stride()
