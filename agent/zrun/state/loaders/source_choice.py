"""Chooses the Source that saves a stream's position, by where its state_dict() can be called.

A plain `Source` saves nothing, and carries the reason for the user. A resume then reads the stream from its start.
"""

import inspect
from typing import Any

from torch.utils.data import DataLoader

from zrun.state.data.sampler_state import has_state_dict
from zrun.state.loaders.process_source import InProcess
from zrun.state.loaders.sources import Source, is_stream
from zrun.state.loaders.worker_pools import get_follower
from zrun.state.loaders.worker_source import InWorkers
from zrun.state.marks import stream_state


def choose_source(loader: Any) -> Source:
    """Prefer the loader's own state to that of its dataset. InProcess takes the state of its second argument."""
    if not isinstance(loader, DataLoader):
        if has_state_dict(loader):
            return InProcess(loader, loader)
        return Source(loader, f"{type(loader).__name__} has no state_dict()")

    # If batches arrive in the order in which the workers finish them, their count does not tell which were read.
    if loader.num_workers > 1 and not getattr(loader, "in_order", True):
        return Source(loader, "the loader has in_order=False")
    if has_state_dict(loader) and not _seeks_by_reading(loader):
        return InProcess(loader, loader)

    # The owner of the state is the dataset, or the stream inside Accelerate's wrapper.
    owner = stream_state.find_owner(loader.dataset)
    if owner is None:
        return Source(loader, f"{type(loader.dataset).__name__} has no state_dict()")
    # A loader's own `__iter__` may read ahead, so the dataset's state need not match the batches that it has yielded.
    if type(loader).__iter__ is not DataLoader.__iter__:
        return Source(loader, f"{type(loader).__name__} overrides __iter__")
    if not loader.num_workers:
        return InProcess(loader, owner)
    # Each worker has its own copy of the dataset. zrun reaches those only through the follower's hooks.
    if (follower := get_follower()) is None:
        return Source(loader, "the hook feature loader-workers is off")
    return InWorkers(loader, follower)


def _seeks_by_reading(loader: Any) -> bool:
    """Whether it is a StatefulDataLoader that would restore its position by reading, without showing progress.

    That happens if neither the stream nor its iterator has a state.
    """
    if not (type(loader).__module__.startswith("torchdata.") and is_stream(loader)):
        return False
    return not has_state_dict(loader.dataset) and inspect.isgeneratorfunction(type(loader.dataset).__iter__)
