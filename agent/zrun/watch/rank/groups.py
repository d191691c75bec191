"""Creates the default process group if the script has not."""

import atexit
import threading
from itertools import islice
from typing import Any

import torch
import torch.distributed as dist

from zrun.watch.objects.wrappers import as_object_list
from zrun.watch.rank.tree import leak_group, release_group

aborted = threading.Event()
"""Set before zrun aborts this rank's communicators. Device state may hold unreduced data from then on."""
_single_groups: list[Any] = []
"""Holds the newest default group, if the job has one rank."""


def _choose_backend(rank: int, models: Any) -> dict[str, Any]:
    """Return the arguments of `init_process_group` for the devices of the models' first parameters."""
    gpus = [
        first.device for model in as_object_list(models) for first in islice(model.parameters(), 1) if first.is_cuda
    ]
    if not gpus or not dist.is_nccl_available():
        return {"backend": "gloo"}
    # Unless it gets a device, torch 2.16 opens a context on the local rank's GPU.
    usual_index = dist.get_node_local_rank(fallback_rank=rank) % torch.cuda.device_count()
    device = None if any(gpu.index == usual_index for gpu in gpus) else gpus[0]
    return {"backend": "cpu:gloo,cuda:nccl", "device_id": device}


def ensure_group(rank: int, world_size: int, models: Any) -> tuple[int, int]:
    """Return the rank and world size in the default group. A group created here is destroyed at exit. Collective."""
    if not dist.is_available():
        return 0, 1
    if not dist.is_initialized():
        backend = _choose_backend(rank, models)
        if world_size > 1:
            dist.init_process_group(**backend)
        else:  # a single process may have no MASTER_ADDR or MASTER_PORT
            dist.init_process_group(**backend, store=dist.HashStore(), rank=rank, world_size=1)  # type: ignore[attr-defined]
        atexit.register(_destroy_group)
    # Keep the group alive: torch can deadlock when its last owner, which may be a DDP model, lets go of it.
    if dist.get_world_size() == 1:
        _hold_single_group(dist.group.WORLD)
    else:
        leak_group(dist.group.WORLD)
    return dist.get_rank(), dist.get_world_size()


def _hold_single_group(group: Any) -> None:
    """Keep a group of one rank until another has replaced it. Each has four descriptors.

    The deadlock needs a thread of the group that is still finishing a collective. That is over once the script has
    destroyed the group and created the next.
    """
    if _single_groups and _single_groups[0] is not group:
        release_group(_single_groups[0])
    _single_groups[:] = [group]
    leak_group(group)


def _destroy_group() -> None:
    if dist.is_initialized():
        dist.destroy_process_group()
