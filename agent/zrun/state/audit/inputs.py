"""Samples the tensors passed to the first training forward of each step, without waiting for the device.

A script may alter a batch after it has left the loader. So the *audit*, which checks that a Session resumes exactly,
also compares what reaches the model with what reached it in the previous attempt.
"""

import sys
from collections.abc import Callable, Iterable
from itertools import islice
from typing import Any, Final

import torch
from torch import nn

from zrun.core.guard import Guard
from zrun.core.hooks.patches import acquire
from zrun.watch.objects.digests import as_plain, is_dense, leaves, sample_of, sampled_digest

_HOOK_ID: Final = -1
"""The hook's id.

It is the same in every step, unlike the ids that torch assigns, so that compiled code is not recompiled.
"""
_MAX_LEAVES: Final = 16
_listeners: list[Callable[[Any], None]] = []
"""Holds the one listener while this step's forward pass is awaited, and is empty otherwise."""


def _hook(module: nn.Module, args: Any, kwargs: Any = None) -> None:
    """A plain function, so that a model can be copied or pickled while it is attached."""
    # A forward pass without gradients is an evaluation, so the hook stays for the training's.
    if not torch.compiler.is_compiling() and torch.is_grad_enabled():
        _detach(module)
        if _listeners:
            _listeners[0]((args, kwargs))


def _detach(module: nn.Module) -> None:
    vars(module)["_forward_pre_hooks"].pop(_HOOK_ID, None)
    vars(module)["_forward_pre_hooks_with_kwargs"].pop(_HOOK_ID, None)


def _called_eagerly(models: list[nn.Module]) -> list[nn.Module]:
    """Return the models that can take the hook.

    Once torch.compile is in use, only its own wrappers qualify: a hook in compiled code costs a recompilation.
    """
    dynamo = sys.modules.get("torch._dynamo.eval_frame")
    # Dynamo caches a backend once something is compiled. A version without this cache counts as having compiled.
    if dynamo is None or not any(getattr(dynamo, "cached_backends", {0: True}).values()):
        return models
    inner = [model.module if isinstance(model, nn.parallel.DistributedDataParallel) else model for model in models]
    return [model for model in inner if isinstance(model, dynamo.OptimizedModule)]


class Inputs:
    """Samples the inputs through a forward pre-hook, which is attached when a step begins and removes itself.

    `record` gets the step, and a checksum of a tensor on the host or a sum over one on a device.
    """

    def __init__(
        self, models: Iterable[nn.Module], record: Callable[[int, int | torch.Tensor], None], guard: Guard
    ) -> None:
        models = models if acquire("input-audit") else ()  # nothing is sampled if this hook is not available
        self._models = [model for model in models if not isinstance(model, torch.jit.ScriptModule)]
        self._record = record
        self._listener = guard.wrap(self._observe)
        self._step = 0

    def step_begun(self, step: int) -> None:
        self._step = step
        self._models = _called_eagerly(self._models)
        _listeners[:] = [self._listener]
        for model in self._models:
            vars(model)["_forward_pre_hooks_with_kwargs"][_HOOK_ID] = True
            vars(model)["_forward_pre_hooks"][_HOOK_ID] = _hook

    def step_done(self) -> None:
        # The hook has not fired in a whole step, as when the script calls only the model's submodules. Give up
        # sampling, which leaves the model's inputs out of the audit.
        if _listeners:
            self.detach()
            self._models = []

    def detach(self) -> None:
        _listeners.clear()
        for model in self._models:
            _detach(model)

    def _observe(self, arguments: Any) -> None:
        self.detach()
        # A tensor with a `grad_fn` was computed from weights, so it would not show whether the data is the same.
        with torch._C.DisableTorchFunctionSubclass():  # noqa: SLF001 - no public name
            dense = filter(is_dense, islice(leaves(arguments), _MAX_LEAVES))
            tensors = [as_plain(leaf) for leaf in dense if leaf.grad_fn is None]
        if not tensors or torch.jit.is_tracing():  # type: ignore[attr-defined, no-untyped-call]
            return

        # Among equally large tensors, take the last. `leaves` sorts keys, so `input_ids` follows `attention_mask`.
        largest = max(reversed(tensors), key=torch.Tensor.numel)
        if largest.is_cpu:
            self._record(self._step, sampled_digest(largest))
        elif not getattr(torch.get_device_module(largest.device), "is_current_stream_capturing", lambda: False)():
            # No CUDA graph is being captured, which would record these operations too.
            sample = sample_of(largest).reshape(-1)
            magnitudes = sample.abs() if sample.is_complex() else sample.float().abs()
            self._record(self._step, magnitudes.cumsum(0).sum())  # unlike a plain sum, this notices a changed order
