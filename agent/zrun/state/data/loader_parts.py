"""Finds the parts of a script's loader: its wrappers, the DataLoader inside them, its sampler and its length."""

from typing import Any, Final

from torch.utils.data import DataLoader, IterableDataset

_MAX_WRAPPERS: Final = 4


def wrapper_chain_of(loader: Any, depth: int = _MAX_WRAPPERS) -> list[Any]:
    """Return the wrappers around a loader, outermost first, and then the loader. Empty unless there is exactly one.

    A wrapper is an iterable that holds the loader as an attribute, such as Fabric's or a prefetcher.
    """
    if isinstance(loader, DataLoader | IterableDataset):
        return [loader]
    if not depth or not hasattr(type(loader), "__iter__"):
        return []

    # A wrapper may also hold its loader's streamed dataset, which must not count as a second loader.
    held = {
        id(member): member
        for member in getattr(loader, "__dict__", {}).values()
        if not isinstance(member, IterableDataset)
    }
    chains = [inner for member in held.values() if (inner := wrapper_chain_of(member, depth - 1))]
    has_one_loader = len({id(chain[-1]) for chain in chains}) == 1
    # The wrapper may hold both an inner wrapper and the loader itself. Only the longest chain has all the layers.
    return [loader, *max(chains, key=len)] if has_one_loader else []


def unwrap(loader: Any) -> Any:
    """The DataLoader inside any wrappers, and inside one that Accelerate has prepared."""
    inner = wrapper_chain_of(loader)[-1]
    return vars(inner).get("base_dataloader", inner)


def sampler_attribute(loader: Any) -> str:
    return "sampler" if loader.batch_sampler is None else "batch_sampler"


def length_of(value: Any) -> int | None:
    try:
        return len(value)
    except (TypeError, NotImplementedError):
        return None
