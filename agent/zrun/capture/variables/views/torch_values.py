"""Describes tensors, storages, modules, optimizers and DataLoaders as Views, so that they can be saved and restored.

A View describes one value among the script's variables. Its `shape` is all that a restore cannot change in place, and
its `content` is what it can. `items` and `members` are the values that it holds, which get Views of their own.

For example, a tensor's `shape` has its class, dtype, size and strides, and its `content` is `requires_grad`. Its one
item is its storage, and its gradient is a member.

`held` names, by id, the tensors and storages of the models and optimizers, whose memory is saved separately.
"""

from collections.abc import Mapping
from typing import Any, Final

import torch
from torch import nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from zrun.capture.variables.atoms import name_of
from zrun.capture.variables.views.services import is_in
from zrun.capture.variables.views.view import Kind, UnseenError, View, state_attributes
from zrun.watch.objects import digests
from zrun.watch.objects.shards import is_sharded, is_wrapper

_HOOKING_PACKAGES: Final = ("zrun", "torch.distributed.fsdp")
"""The packages that add and remove hooks of their own during the training."""
_MODEL_WRAPPERS: Final = frozenset({"DistributedDataParallel", "OptimizedModule"})
_MODEL_WRAPPER_STATE: Final = ("_modules", "training", "require_forward_param_sync", "require_backward_grad_sync")
"""The only attributes of the `_MODEL_WRAPPERS` that count as state, besides their hooks."""
MODULE_DEFAULTS: Final = frozenset(vars(nn.Module()))


def view_storage(storage: torch.UntypedStorage, held: Mapping[int, str]) -> View:
    if id(storage) in held:
        return View(Kind.HELD, shape=held[id(storage)])
    data = torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage)
    return View(Kind.STORAGE, shape=[storage.nbytes(), str(storage.device)], data=data)


def view_tensor(value: Any, held: Mapping[int, str]) -> View:
    """Describe a tensor. Raises UnseenError if its layout is not supported."""
    members = state_attributes(value)
    for name in ("_backward_hooks", "_post_accumulate_grad_hooks"):
        members |= _hooks_as_members(name, getattr(value, name, None) or {})
    if value.is_leaf:  # reading `grad` of a computed tensor makes torch warn
        members["grad"] = value.grad
    if id(value) in held:
        return View(Kind.HELD, shape=held[id(value)], content=value.requires_grad, members=members)

    class_dtype_size = [name_of(type(value)), str(value.dtype), list(value.shape)]
    if is_sharded(value):
        return View(Kind.SHARDED, [*class_dtype_size, str(value.placements)], items=[value._local_tensor])  # noqa: SLF001
    # The ordinary tensor. A lazily conjugated or negated one has other values than its storage and strides say.
    if digests.is_dense(value) and not (value.is_conj() or value.is_neg()):
        shape = [*class_dtype_size, list(value.stride()), value.storage_offset(), not value.is_leaf]
        return View(Kind.TENSOR, shape, content=value.requires_grad, items=[value.untyped_storage()], members=members)

    # The remaining tensors are FIXED: a resume cannot create them, and only restores the inner tensors of those that
    # the script has made. `is_wrapper` finds subclasses made of inner tensors, such as a quantized weight.
    if is_wrapper(value):
        return View(
            Kind.FIXED, class_dtype_size, items=[getattr(value, name) for name in value.__tensor_flatten__()[0]]
        )
    if value.layout is torch.sparse_coo:
        return View(Kind.FIXED, class_dtype_size, items=[value._indices(), value._values()])  # noqa: SLF001
    if value.is_meta:
        return View(Kind.FIXED, class_dtype_size)
    raise UnseenError(f"a {type(value).__name__} with the layout {value.layout}")


def view_torch_object(value: Any) -> View:
    """Describe a module, an optimizer or a DataLoader by its attributes."""
    value_class = type(value)
    members: dict[str, Any] = {}
    for name, member in state_attributes(value).items():
        # Every nn.Module begins with many empty containers. They are left out while they are empty.
        is_default = name in MODULE_DEFAULTS and isinstance(member, (dict, set)) and not member
        if "hooks" in name and isinstance(member, dict) and name.startswith("_"):  # such as `_forward_hooks`
            members |= _hooks_as_members(name, member)
        elif not is_default:
            members[name] = member

    if value_class.__name__ in _MODEL_WRAPPERS and value_class.__module__.startswith("torch."):
        # The names that end in "]" are those of hooks, such as `_forward_hooks[0]`.
        members = {
            name: member for name, member in members.items() if name in _MODEL_WRAPPER_STATE or name.endswith("]")
        }
    elif issubclass(value_class, Optimizer):
        members.pop("state", None)  # every optimizer's state is saved separately
    elif issubclass(value_class, DataLoader):
        members.pop("_iterator", None)  # its position and its workers are saved separately
    return View(Kind.OBJECT, shape=name_of(value_class), members=members)


def _hooks_as_members(name: str, hooks: Mapping[int, Any]) -> dict[str, Any]:
    """Return the script's hooks as members, with names such as `_forward_hooks[0]`.

    They are numbered by their order, because torch's own keys differ between processes.
    """
    script_hooks = [
        hook for hook in hooks.values() if not is_in(str(getattr(hook, "__module__", "")), _HOOKING_PACKAGES)
    ]
    return {f"{name}[{index}]": hook for index, hook in enumerate(script_hooks)}
