"""Times a collective, for the link benchmark and the node check. The latter runs it by its path, without zrun."""

import time
from collections.abc import Callable
from statistics import median
from typing import Any, Final

import torch
import torch.distributed as dist

SIZES: Final = (4 << 10, 64 << 10, 1 << 20, 4 << 20, 16 << 20)
"""Bytes of the whole tensor, gathered or before scattering."""
TRIES: Final = 5
_GPU_SIZES: Final = (64 << 20, 256 << 20)
"""Smaller tensors would mostly measure the latency of a fast link."""
_LONG_ENOUGH_S: Final = 0.1


def time_collective(op: str, tensor_bytes: int, device: torch.device, group: dist.ProcessGroup) -> float:
    """Time a collective of `tensor_bytes` in all groups at once. Return the slowest rank's median in seconds."""
    group_size = dist.get_world_size(group)
    # Elements have four bytes, and their number must be divisible by the group's size.
    whole = torch.zeros(tensor_bytes // 4 // group_size * group_size, device=device)
    part = torch.zeros(whole.numel() // group_size, device=device)
    calls: dict[str, Callable[[], Any]] = {
        "all_gather": lambda: dist.all_gather_into_tensor(whole, part, group),
        "reduce_scatter": lambda: dist.reduce_scatter_tensor(part, whole, group=group),
        "all_reduce": lambda: dist.all_reduce(whole, group=group),
    }

    durations = []
    for _ in range(TRIES + 1):
        dist.barrier()
        began = time.perf_counter()
        calls[op]()
        if device.type == "cuda":
            torch.cuda.synchronize()
        durations.append(time.perf_counter() - began)

    # The first try is a warm-up.
    seconds = torch.tensor([median(durations[1:])], device=device)
    dist.all_reduce(seconds, op=dist.ReduceOp.MAX)
    return float(f"{seconds.item():.4g}")


def measure_bandwidth(device: torch.device) -> float:
    """Return the bytes per second that an all-reduce of all ranks moves over their slowest link.

    The tensor grows only until it takes long enough to be timed, so a slow link does not take much longer.
    """
    group = dist.group.WORLD
    assert group is not None
    for tensor_bytes in SIZES + (_GPU_SIZES if device.type == "cuda" else ()):
        seconds = time_collective("all_reduce", tensor_bytes, device, group)
        # A small tensor says little about bandwidth, so it ends the search only if it is ten times as slow.
        is_mostly_latency = tensor_bytes < 1 << 20
        if seconds >= (10 if is_mostly_latency else 1) * _LONG_ENOUGH_S:
            break

    ranks = dist.get_world_size()
    # In a ring all-reduce, each link carries 2 (n - 1) / n times the tensor.
    return 2 * (ranks - 1) / ranks * tensor_bytes / seconds
