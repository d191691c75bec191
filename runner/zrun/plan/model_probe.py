"""Builds a user's model on the meta device and reports its size, wrap units and activation memory.

Usage: `model_probe.py MODEL LOSS OUT`, where LOSS may be empty. The result goes to the file OUT as JSON, because the
user's code may print. This runs in the job's interpreter, so it depends only on torch and must not import zrun.

A *wrap unit* is a module that FSDP would shard and gather as a whole. In a model with `stages[i].layers[j]`, the units
can be the layers, or the stages, which are called *superblocks* here.

The forward pass uses fake tensors. They allocate no memory, but operators dispatch as on a real device.
"""

import importlib
import json
import sys
from collections.abc import Callable
from operator import attrgetter
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch._subclasses.fake_tensor import FakeTensorMode


def import_callable(reference: str) -> Callable[..., Any]:
    """Import and return the callable named by MODULE:CALLABLE."""
    module, _, name = reference.partition(":")
    function: Callable[..., Any] = attrgetter(name)(importlib.import_module(module))
    return function


def find_module_lists(model: nn.Module, *, outermost: bool) -> list[nn.ModuleList]:
    """Return the innermost ModuleLists, which hold layers, or the outermost, which may hold superblocks of layers."""
    module_lists = [
        module for module in model.modules() if isinstance(module, nn.ModuleList) and list(module.parameters())
    ]
    if not outermost:
        return [module_list for module_list in module_lists if not _lists_inside(module_list)]

    nested_ids = {id(inner) for module_list in module_lists for inner in _lists_inside(module_list)}
    return [module_list for module_list in module_lists if id(module_list) not in nested_ids]


def _lists_inside(outer: nn.ModuleList) -> list[nn.ModuleList]:
    return [module for module in outer.modules() if module is not outer and isinstance(module, nn.ModuleList)]


def find_units(model: nn.Module, *, outermost: bool) -> list[nn.Module]:
    """Return the modules to wrap, in model order."""
    return [child for module_list in find_module_lists(model, outermost=outermost) for child in module_list.children()]


def count_parameters(parts: list[nn.Module]) -> list[list[int]]:
    """Return [total, trainable] parameter counts per module. A tied parameter counts at its first use."""
    seen: set[int] = set()
    counts = []
    for part in parts:
        new_parameters = [parameter for parameter in part.parameters() if id(parameter) not in seen]
        seen |= {id(parameter) for parameter in new_parameters}
        total = sum(parameter.numel() for parameter in new_parameters)
        trainable = sum(parameter.numel() for parameter in new_parameters if parameter.requires_grad)
        counts.append([total, trainable])
    return counts


def count_activation_bytes(model: nn.Module, loss: Callable[..., Tensor], micro_batch: int) -> int:
    """Return the bytes saved for backward, excluding parameters and buffers and counting each storage once."""
    model_storages = {storage_id(tensor) for tensor in (*model.parameters(), *model.buffers())}
    saved: dict[int, Tensor] = {}

    def pack(tensor: Tensor) -> Tensor:
        saved.setdefault(storage_id(tensor), tensor)
        return tensor

    with torch.autograd.graph.saved_tensors_hooks(pack, lambda tensor: tensor):
        loss(model, micro_batch)  # autograd calls `pack` for each tensor that it saves
    return sum(tensor.untyped_storage().nbytes() for address, tensor in saved.items() if address not in model_storages)


def storage_id(tensor: Tensor) -> int:
    """Return the identity of a tensor's storage. Fake tensors have no data pointer to use instead."""
    return int(tensor.untyped_storage()._cdata)  # noqa: SLF001 - the public id does not exist for them


def probe_model(model_reference: str, loss_reference: str) -> dict[str, Any]:
    """Return the parameter counts of the `whole` model and of the units of its `wraps`, and any `activations`."""
    with torch.device("meta"):
        model = create_model(model_reference)
    wraps = {
        "superblock": count_parameters(find_units(model, outermost=True)),
        "layer": count_parameters(find_units(model, outermost=False)),
    }
    description: dict[str, Any] = {
        "whole": count_parameters([model])[0],
        "wraps": {name: units for name, units in wraps.items() if units},
    }

    if loss_reference:
        loss = import_callable(loss_reference)
        with FakeTensorMode():
            model = create_model(model_reference)
            bytes_for_one = count_activation_bytes(model, loss, micro_batch=1)
            bytes_for_two = count_activation_bytes(model, loss, micro_batch=2)
        # Two batch sizes tell what grows with the batch from what does not.
        per_sample = bytes_for_two - bytes_for_one
        description["activations"] = {"per_sample": per_sample, "fixed": max(0, bytes_for_one - per_sample)}
    return description


def create_model(reference: str) -> nn.Module:
    model = import_callable(reference)()
    if not isinstance(model, nn.Module):
        raise TypeError(f"{reference} returned {type(model).__name__}, not a torch.nn.Module")
    return model


if __name__ == "__main__":
    # Python has put this script's folder on sys.path, where our model.py would shadow the user's. 3.10 has no -P.
    here = Path(__file__).resolve().parent
    sys.path[:] = [str(Path.cwd()), *(entry for entry in sys.path if Path(entry).resolve() != here)]
    Path(sys.argv[3]).write_text(json.dumps(probe_model(sys.argv[1], sys.argv[2])))
