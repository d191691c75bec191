"""Completes the load of a wrapper that has no `state`, and is therefore saved through its own state_dict().

torchao's CPUOffloadOptimizer is one. It passes the saved state on to the load_state_dict() of its inner optimizers.
"""

from typing import Any

import torch
from torch.optim import Optimizer

from zrun.restart.models.nested_optimizers import with_nested
from zrun.watch.objects.shards import Replication, is_sharded, make_shard


def load_component(owner: Any, state_dict: Any) -> None:
    """Call the load_state_dict() of any stateful component."""
    inner = _inner_optimizers(owner)
    groups_before = [list(optimizer.param_groups) for optimizer in inner]
    owner.load_state_dict(state_dict)
    exposed_ids = set(map(id, getattr(owner, "param_groups", ()))) if inner else set()
    for optimizer, old_groups in zip(inner, groups_before, strict=True):
        _reconnect_groups(optimizer, old_groups, exposed_ids)
        # Other classes may keep a whole tensor on purpose.
        if type(optimizer).__module__.startswith("torch.optim."):
            _shard_state(optimizer)


def names_of_group_lists(owner: Any) -> set[str]:
    """Return the attributes of a wrapper that only list its inner optimizers' groups, and so are restored with them."""
    group_ids = {id(group) for optimizer in _inner_optimizers(owner) for group in optimizer.param_groups}
    attributes = vars(owner).items() if group_ids else ()
    return {name for name, value in attributes if type(value) is list and value and set(map(id, value)) <= group_ids}


def _inner_optimizers(owner: Any) -> list[Optimizer]:
    optimizers = with_nested({"": owner}).values() if isinstance(owner, Optimizer) else ()
    return [optimizer for optimizer in optimizers if {"param_groups", "state"} <= vars(optimizer).keys()]


def _reconnect_groups(optimizer: Optimizer, old_groups: list[dict[str, Any]], exposed_ids: set[int]) -> None:
    """Undo the replacement of each group that the wrapper still exposes, through which a scheduler sets the rate."""
    for index, (old, new) in enumerate(zip(old_groups, optimizer.param_groups, strict=False)):
        if id(old) in exposed_ids and id(new) not in exposed_ids:
            old.update(new)
            optimizer.param_groups[index] = old


def _shard_state(optimizer: Optimizer) -> None:
    """Shard the state of a DTensor, which was read whole because a new optimizer has no tensor to show its layout."""
    for parameter, state in optimizer.state.items():
        if not is_sharded(parameter) or not parameter.dim():
            continue
        for key, whole in state.items():
            if isinstance(whole, torch.Tensor) and not is_sharded(whole) and whole.shape == parameter.shape:
                state[key] = torch.empty_like(parameter.detach(), dtype=whole.dtype)
                shard = make_shard(key, state[key], Replication.OWN)
                bounds = zip(shard.offsets, shard.local.shape, strict=True)
                shard.local.copy_(whole[tuple(slice(start, start + size) for start, size in bounds)])
