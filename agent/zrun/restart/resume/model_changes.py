"""What has changed in a model during training that a framework's checkpoint omits.

These are `training` and `requires_grad` flags, non-persistent buffers, and parameters that were unfrozen after DDP
wrapped the model. DDP does not synchronize the latter, so each rank has its own values and optimizer state for them.
"""

from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Final

import torch
import torch.distributed as dist

from zrun.restart.models.module import ModuleIndex, index_module
from zrun.restart.models.module_state import NonPersistentBuffers, set_training_flags, training_flags

NOT_RESTORED: Final = "model-state-not-restored"
FLAGS: Final = ("requires_grad", "training")


class ModelChanges:
    """Compares a model with how it began. `capture` returns the changes at a save, and `restore` applies them.

    Create it before the first step, with the model as the framework has wrapped it.

    `training_mode` puts the modules into the mode that they train in. It is None if the framework sets the mode in
    every step.
    """

    def __init__(
        self,
        model: Any,
        optimizers: Iterable[Any] = (),
        training_mode: Callable[[], AbstractContextManager[None]] | None = nullcontext,
    ) -> None:
        self.model = model
        self._optimizers = list(optimizers)
        self._training_mode = training_mode
        index = index_module(model)
        self._buffers = NonPersistentBuffers(index)
        self._initial_flags = _flags(index)
        self._has_ddp_replicas = bool(index.ddp) and dist.get_world_size() > 1
        self._unfrozen_names: set[str] = set()

    def capture(self) -> dict[str, Any]:
        """Return this rank's changes, which are empty for most models.

        After unfreezing `bias` under DDP, they are {"requires_grad": {"bias": True}, "parameters": {"bias": (tensor,
        [its state in each optimizer])}}.
        """
        with (self._training_mode or nullcontext)():
            index = index_module(self.model)
            flags = _flags(index)

        changes: dict[str, Any] = {"buffers": self._buffers.changed(index)}
        tracked_flags = FLAGS if self._training_mode else ("requires_grad",)
        for key in tracked_flags:
            changes[key] = {
                name: flag for name, flag in flags[key].items() if flag != self._initial_flags[key].get(name)
            }
        if self._has_ddp_replicas:
            # A parameter stays listed if it is frozen again, because the ranks' values may still differ.
            self._unfrozen_names |= {name for name, flag in changes["requires_grad"].items() if flag}
        changes["parameters"] = {
            name: (parameter.detach(), [optimizer.state.get(parameter) for optimizer in self._optimizers])
            for name, parameter in index.parameters.items()
            if name in self._unfrozen_names
        }
        return {key: value for key, value in changes.items() if value}

    def restore(self, changes: Mapping[str, Any]) -> None:
        """Call after the framework has loaded its checkpoint. Flags of names that the model lacks are ignored."""
        index = index_module(self.model)
        set_training_flags(index, changes.get("training", {}))
        for name, flag in changes.get("requires_grad", {}).items():
            if name in index.parameters:
                index.parameters[name].requires_grad = flag
        self._buffers.load(index, changes.get("buffers", {}))
        for name, (value, states) in changes.get("parameters", {}).items():
            self._unfrozen_names.add(name)
            parameter = index.parameters[name]
            parameter.detach().copy_(value)
            for optimizer, state in zip(self._optimizers, states, strict=True):
                if state:
                    _restore_optimizer_state(optimizer.state[parameter], state, parameter.device)


def _restore_optimizer_state(live: dict[str, Any], saved: Mapping[str, Any], default_device: torch.device) -> None:
    """Each tensor goes to the device of the one that it replaces."""
    for key, value in saved.items():
        device = getattr(live.get(key), "device", default_device)
        live[key] = value.to(device) if torch.is_tensor(value) else value


def _flags(model: ModuleIndex) -> dict[str, dict[str, bool]]:
    trained = {name: parameter.requires_grad for name, parameter in model.parameters.items()}
    return {"training": training_flags(model), "requires_grad": trained}
