"""Recognizes torch's parallel wrappers without importing them, because that is slow."""

from collections.abc import Mapping
from typing import Any


def as_object_list(objects: Any) -> list[Any]:
    """The objects that a script has given singly, as a list or as a mapping. None gives none."""
    if isinstance(objects, Mapping):
        return list(objects.values())
    if isinstance(objects, list | tuple):
        return list(objects)
    return [] if objects is None else [objects]


def is_fully_sharded(module: Any) -> bool:
    """Whether `fully_shard` (FSDP2) was applied to this very module."""
    return hasattr(type(module), "_get_fsdp_state")


def fsdp_groups(module: Any) -> list[Any]:
    """The parameter groups that FSDP2 manages for this very module. They have no public accessor."""
    state = module._get_fsdp_state() if is_fully_sharded(module) else None  # noqa: SLF001
    groups = getattr(state, "_fsdp_param_groups", None) or [getattr(state, "_fsdp_param_group", None)]
    return [group for group in groups if group is not None]
