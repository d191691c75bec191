"""Detects steps that only accumulate gradients.

Gradients are not saved, so a job cannot resume after such a step. A save must wait until an optimizer has consumed
them.
"""

import weakref
from typing import Any

import torch
from torch import nn

from zrun.core.hooks.patches import acquire
from zrun.core.hooks.table import AFTER_STEP
from zrun.state.components.train_state import TrainState
from zrun.watch.objects.wrappers import fsdp_groups


class Accumulation:
    """Tracks gradient accumulation on one rank. Call `end_step` exactly once at the end of every step.

    Normally a step only accumulates if no optimizer has run in it and some parameter has a gradient. Any optimizer's
    update makes the step resumable. An optimizer that is not torch's calls no hook, so its update is recognized by the
    parameters' version counters, which count changes in place.

    With several optimizers, that can lose gradients. Say that A updates in every step, and B in every fourth. Steps 1
    to 3 count as resumable, although B is accumulating. When B consumes those gradients, it is listed in
    `unprotected_optimizers`. StateSaver then reports the risk that a resume is inexact.
    """

    def __init__(self, train_state: TrainState) -> None:
        self._train_state = train_state
        self._has_any_optimizer_run = False
        self._versions: list[int] = []
        """Version counters of the trained parameters after the previous step, if no optimizer ran in it."""
        self._ids_of_run_optimizers: set[int] = set()
        """This and `_has_any_optimizer_run` cover only the current step."""
        self._carried_gradients: dict[int, tuple[str, torch.Tensor, weakref.ref[torch.Tensor]]] = {}
        """By id of an optimizer that was idle in the last resumable step: its name, a parameter and its gradient."""
        self.unprotected_optimizers: set[str] = set()
        """Optimizers that have consumed gradients from a step that another optimizer made resumable."""

        self._patches = acquire("accumulation") if train_state.optimizers else None
        if self._patches is not None:
            self._patches.on_step(AFTER_STEP, self._optimizer_stepped, optional=False)

    def close(self) -> None:
        if self._patches is not None:
            self._patches.remove()

    def end_step(self) -> bool:
        """Reset the tracking for the next step. Return whether this one leaves unconsumed gradients."""
        has_any_optimizer_run, self._has_any_optimizer_run = self._has_any_optimizer_run, False
        if has_any_optimizer_run and len(self._train_state.optimizers) > 1:
            self._track_idle_optimizers()
        self._ids_of_run_optimizers.clear()

        # An engine such as DeepSpeed knows itself whether it is between two updates.
        if self._train_state.engine_accumulating():
            return True
        if has_any_optimizer_run or not self._train_state.optimizers:
            self._versions = []
            return False

        trained = [parameter for group in self._train_state.param_groups() for parameter in group["params"]]
        if self._update_versions(trained):
            return False  # updated by an optimizer that is not torch's
        return any(parameter.grad is not None for parameter in trained) or any(
            _has_unreduced_gradients(module)
            for model in self._train_state.models.values()
            for module in model.modules()
        )

    def _update_versions(self, trained: list[torch.Tensor]) -> bool:
        """Note the parameters' version counters, and return whether they have changed since the previous step."""
        previous_versions = self._versions
        self._versions = [parameter._version for parameter in trained]  # noqa: SLF001 - counts changes in place
        return bool(previous_versions) and previous_versions != self._versions

    def _track_idle_optimizers(self) -> None:
        """Remember one gradient of each optimizer that has not run, to see later whether its update still uses it."""
        for name, optimizer in self._train_state.optimizers.items():
            if id(optimizer) not in self._ids_of_run_optimizers:
                for parameter in (parameter for group in optimizer.param_groups for parameter in group["params"]):
                    if parameter.grad is not None:
                        self._carried_gradients[id(optimizer)] = name, parameter, weakref.ref(parameter.grad)
                        break

    def _optimizer_stepped(self, optimizer: object) -> None:
        self._has_any_optimizer_run = True
        self._ids_of_run_optimizers.add(id(optimizer))
        if carried := self._carried_gradients.pop(id(optimizer), None):
            name, parameter, gradient_ref = carried
            # The same tensor means that zero_grad() has not dropped the gradient since that step.
            if parameter.grad is not None and parameter.grad is gradient_ref():
                self.unprotected_optimizers.add(name)


def _has_unreduced_gradients(module: nn.Module) -> bool:
    """Whether fully_shard has unreduced gradients, which do not appear in any parameter's `grad`."""
    return any(
        getattr(group, "_partial_reduce_output", None) is not None or any(map(_is_unreduced, group.fsdp_params))
        for group in fsdp_groups(module)
    )


def _is_unreduced(parameter: Any) -> bool:
    whole = getattr(parameter, "_unsharded_param", None)
    return (
        getattr(parameter, "unsharded_accumulated_grad", None) is not None or getattr(whole, "grad", None) is not None
    )
