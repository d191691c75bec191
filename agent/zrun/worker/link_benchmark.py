"""Times collectives of increasing size within and between nodes: `python -m zrun.worker.link_benchmark [OUT]`.

Run it on every rank, under torchrun or zrun. Rank 0 writes the results to OUT and reports them as metrics, which is how
they reach a remote coordinator.
"""

import json
import sys
from pathlib import Path
from typing import Any, Final, cast

import torch
import torch.distributed as dist
from torch import nn

from zrun.core import env
from zrun.watch.rank.context import current_rank
from zrun.watch.rank.groups import ensure_group
from zrun.worker.collective_timing import SIZES, time_collective

OPS: Final = ("all_gather", "reduce_scatter", "all_reduce")


def run_benchmark() -> dict[str, Any]:
    """Return timings by OPS and SIZES. `intra` is empty with one rank per node, and `inter` with one node."""
    local = int(env.get("LOCAL_WORLD_SIZE") or 1)
    device = _init_group(local)
    nodes = dist.get_world_size() // local
    # With two nodes of two ranks, the groups are [[0, 1], [2, 3]] within nodes, and [[0, 2], [1, 3]] between them.
    within = [[node * local + local_rank for local_rank in range(local)] for node in range(nodes)]
    between = [[node * local + local_rank for node in range(nodes)] for local_rank in range(local)]

    timings: dict[str, Any] = {
        "backend": "gloo" if device.type == "cpu" else "nccl",
        "nodes": nodes,
        "local": local,
        "ops": OPS,
        "sizes": SIZES,
    }
    for name, rings in (("intra", within), ("inter", between)):
        group = cast("dist.ProcessGroup", dist.new_subgroups_by_enumeration(rings)[0])  # each rank is in one ring
        several = len(rings[0]) > 1
        timings[name] = [time_collective(op, count, device, group) for op in OPS for count in SIZES] if several else []
    return timings


def _init_group(local: int) -> torch.device:
    """Create the process group and return the device: a GPU if each local rank has one, and otherwise the CPU."""
    device = torch.device("cpu")
    if torch.cuda.is_available() and torch.cuda.device_count() >= local:
        device = torch.device("cuda", int(env.get("LOCAL_RANK") or 0))
        torch.cuda.set_device(device)
    else:
        torch.set_num_threads(1)
    context = current_rank()
    # `ensure_group` chooses the backend by a model's device, so it gets a dummy model.
    ensure_group(context.rank, context.world_size, nn.Linear(1, 1, device=device))
    return device


def main(arguments: list[str]) -> None:
    timings = run_benchmark()
    if dist.get_rank() == 0:
        if arguments:
            Path(arguments[0]).write_text(json.dumps(timings))
        if (heartbeat := current_rank().heartbeat) is not None:
            heartbeat.put_metrics({"links": timings})
    dist.barrier()


if __name__ == "__main__":
    main(sys.argv[1:])
