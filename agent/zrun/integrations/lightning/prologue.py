"""Undoes what `on_train_epoch_start` does to weights and optimizers when it runs a second time, in a resumed epoch.

Few hooks write to a weight, so a tensor is copied only just before it is overwritten.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from copy import deepcopy
from typing import Any

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from zrun.watch.objects.shards import address, is_sharded, local_of


@contextmanager
def restoring_state_afterwards(trainer: Any) -> Iterator[None]:
    """Restore the parameters, buffers, module flags, optimizers and schedulers after the block."""
    model = trainer.strategy.model
    parameters = [(parameter, parameter.data, parameter.requires_grad) for parameter in model.parameters()]
    modes = [(module, module.training) for module in model.modules()]
    schedulers = [
        (config.scheduler, deepcopy(config.scheduler.state_dict())) for config in trainer.lr_scheduler_configs
    ]

    # A hook may replace the entries of these dicts, so keep a shallow copy of each.
    replaceable_dicts = [module._buffers for module in model.modules()]  # noqa: SLF001 - it has no public name
    for optimizer in trainer.optimizers:
        state = getattr(optimizer, "state", {})
        replaceable_dicts += [
            *optimizer.param_groups,
            state,
            *(entry for entry in state.values() if isinstance(entry, dict)),
        ]
    dict_copies = [(entries, dict(entries)) for entries in replaceable_dicts]
    held_tensors = [
        value for entries in replaceable_dicts for value in entries.values() if isinstance(value, torch.Tensor)
    ]

    # It may also change a tensor in place, which `writes` sees in time to copy it.
    writes = _CopyOnWrite([*(data for _, data, _ in parameters), *held_tensors])
    writes.copy(list(model.buffers()))  # batch norm does not declare that it writes them
    with writes:
        yield

    for scheduler, state in schedulers:
        scheduler.load_state_dict(state)
    for entries, saved_entries in dict_copies:
        entries.clear()
        entries.update(saved_entries)
    for parameter, data, requires_grad in parameters:
        # The hook may have assigned another tensor, as in `weight.data = weight.data * mask`.
        # That is undone only for parameters that are not sharded.
        if not is_sharded(parameter) and address(parameter) != address(data):
            parameter.data = data
        if parameter.requires_grad != requires_grad:
            parameter.requires_grad = requires_grad
    for module, training in modes:
        module.training = training
    writes.undo()


class _CopyOnWrite(TorchDispatchMode):
    """Sees each torch operation, and copies any of the `tensors` to the host before the first one that writes to it."""

    def __init__(self, tensors: list[torch.Tensor]) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._untouched: dict[int, list[torch.Tensor]] = {}
        """The tensors that have no copy yet, by their address."""
        self._copies: list[tuple[torch.Tensor, torch.Tensor]] = []
        for tensor in tensors:
            # A sparse tensor, for example, has the address 0. Writes to it are not undone.
            if storage_address := address(tensor):
                self._untouched.setdefault(storage_address, []).append(local_of(tensor).detach())

    def __torch_dispatch__(self, func: Any, _types: Any, args: Any = (), kwargs: Any = None) -> Any:
        # An operation's schema marks the arguments that it writes, such as `self` of `mul_`, or `out` of `add`.
        schema = getattr(getattr(func, "_schema", None), "arguments", ())
        arguments = dict(zip((argument.name for argument in schema), args, strict=False)) | (kwargs or {})
        for argument in schema:
            if argument.alias_info is not None and argument.alias_info.is_write:
                self.copy(tree_leaves(arguments.get(argument.name)))
        return func(*args, **(kwargs or {}))

    def copy(self, written: list[Any]) -> None:
        for value in written:
            for tensor in self._untouched.pop(address(value), ()):
                self._copies.append((tensor, tensor.to("cpu", copy=True)))

    def undo(self) -> None:
        for tensor, original_values in self._copies:
            if not torch.equal(tensor.cpu(), original_values):  # a constant buffer may be read-only
                tensor.copy_(original_values)
