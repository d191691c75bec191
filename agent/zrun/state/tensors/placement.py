"""Returns each tensor to the kind of device that it was saved from.

Besides its tensors, a saved state has a dict of plain `values`. zrun adds a *record* of devices to it. For a model on a
GPU, and a tensor named "counter" on the host, that is {"device/": "cuda", "device/counter": "cpu"}. Tensors that were
with the model get no key. There is no device index, because a rank may get another GPU.

The record cannot place a tensor that was with the model if the model is now on another kind of device. Imported states
and those up to zrun 0.5.0 have no record at all. In both cases, the tensor goes where the script has its counterpart.
"""

from collections.abc import Iterable
from typing import Any, Final

import torch
from torch.nn.parameter import is_lazy
from torch.utils.weak import WeakIdKeyDictionary

from zrun.state.tensors.reader import CheckpointReader
from zrun.watch.objects.shards import Replication, Shard, is_sharded, make_shard

PREFIX: Final = "device/"
HOST: Final = torch.device("cpu")

_destinations: Final[Any] = WeakIdKeyDictionary()
"""For each tensor that `read_for_later_copy` has returned, the device to which its caller should copy it."""


def record(shards: Iterable[Shard], model_device: torch.device) -> dict[str, str]:
    """Return the record of where the shards are, to be added to the state's values."""
    kinds = {PREFIX: model_device.type}
    for shard in shards:
        device = shard.local.device
        # The first test is only a shortcut: comparing devices is faster than reading their types.
        if device != model_device and device.type != model_device.type:
            kinds[PREFIX + shard.name] = device.type
    return kinds


def find_device(
    source: CheckpointReader, name: str, parameter: tuple[str, torch.Tensor] | None = None
) -> torch.device | None:
    """Return the device for a saved tensor, or None if the record does not say.

    Optimizer state passes the name and the live tensor of its `parameter`, which then takes the place of the model.

    The model or the parameter is the *anchor*:

        the tensor was on    the anchor was on    the anchor is on    result
        cuda                 cuda                 cuda:3              cuda:3
        cpu                  cuda                 cuda:3              cpu
        cuda                 cuda                 cpu                 None
    """
    anchor_name = ""
    anchor_device = source.model_device
    if parameter is not None:
        anchor_name = parameter[0]
        anchor_device = parameter[1].device

    kind = _saved_kind(source, name)
    if kind == anchor_device.type:
        return anchor_device
    # Either there is no record, or the tensor was with its anchor, which is now on another kind of device.
    if kind is None or kind == _saved_kind(source, anchor_name):
        return None

    # The tensor was apart from its anchor, and returns to its own kind of device, if this machine has one.
    if kind == source.model_device.type:
        return source.model_device
    backend = getattr(torch, kind, None)
    return torch.device(kind) if backend is not None and backend.is_available() else None


def _saved_kind(source: CheckpointReader, name: str) -> str | None:
    """Return the kind of device that a tensor was on. Without a key of its own, it was with the model."""
    kind: str | None = source.values.get(PREFIX + name, source.values.get(PREFIX))
    return kind


def is_on(tensor: torch.Tensor, device: torch.device | None) -> bool:
    """Whether a live tensor can stay where it is, given a result of `find_device`."""
    return device is None or tensor.device.type == device.type or is_sharded(tensor)


def read(
    source: CheckpointReader, name: str, template: torch.Tensor | None = None, default: torch.device = HOST
) -> torch.Tensor:
    """Read a tensor into new memory on its device.

    `template` is its counterpart in the script, which gives the sharding. Without a record or a template, the tensor
    goes to `default`.
    """
    device = find_device(source, name)
    tensor = _read_like(source, name, template)
    if template is None:
        return tensor.to(device or default)
    return tensor if is_on(tensor, device) else tensor.to(device)


def read_for_later_copy(source: CheckpointReader, name: str, template: torch.Tensor | None) -> torch.Tensor:
    """Read a tensor for code that copies it later, to `destination_of`. Without a template, it waits on the host."""
    tensor = _read_like(source, name, template)
    set_destination(tensor, find_device(source, name))
    return tensor


def set_destination(tensor: torch.Tensor, device: torch.device | None) -> None:
    _destinations[tensor] = device


def destination_of(tensor: torch.Tensor) -> torch.device | None:
    """Return `find_device` for a tensor from `read_for_later_copy`."""
    device: torch.device | None = _destinations.get(tensor)
    return device


def _read_like(source: CheckpointReader, name: str, template: torch.Tensor | None) -> torch.Tensor:
    """Read a tensor with the template's sharding and device. Without a template of the saved shape, read it whole."""
    if template is None or is_lazy(template):
        return source.read_whole_tensor(name)
    if tuple(template.shape) != source.shape(name):
        return source.read_whole_tensor(name).to(template.device)

    tensor = torch.empty_like(template.detach(), dtype=source.dtype(name), requires_grad=False)
    if source.manifest.omitted is not None:  # the checkpoint may rely on the value that the script has built
        tensor.copy_(template.detach())
    source.read_into_shard(make_shard(name, tensor, Replication.OWN))
    return tensor
