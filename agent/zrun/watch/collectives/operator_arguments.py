"""Reads a collective's group, size and device from the arguments of its c10d operator in torch's dispatcher."""

from typing import Any

import torch

from zrun.watch.collectives.operators import ASYNC_NAMES


class OperatorSignature:
    """Knows where one operator takes its process group, and its flag for an asynchronous call."""

    def __init__(self, operator: Any) -> None:
        parameters = operator._schema.arguments  # noqa: SLF001 - no public name
        types = [str(parameter.type) for parameter in parameters]
        self._names = [parameter.name for parameter in parameters]
        self.group_index = next(index for index, kind in enumerate(types) if kind.endswith("ProcessGroup"))
        self.async_index = next((index for index, name in enumerate(self._names) if name in ASYNC_NAMES), None)

    def argument(self, index: int, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Return an argument of a call. Only the flag for an asynchronous call can be missing, and counts as True."""
        return args[index] if index < len(args) else kwargs.get(self._names[index], True)


def accelerator_of(tensors: Any) -> torch.device | None:
    """Return the device of the first tensor in nested lists, unless it is on the host."""
    while isinstance(tensors, list | tuple) and tensors:
        tensors = tensors[0]
    if not isinstance(tensors, torch.Tensor) or tensors.is_cpu or tensors.is_meta:
        return None
    return tensors.device


def bytes_in(tensors: Any) -> int:
    if isinstance(tensors, torch.Tensor):
        return tensors.nbytes if tensors.layout is torch.strided else 0
    return sum(map(bytes_in, tensors)) if isinstance(tensors, list | tuple) else 0
