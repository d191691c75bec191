"""The rank program of `--measure-wrap`, which trains a user's model for a few steps with each wrap policy.

Usage: `wrap_benchmark.py MODEL LOSS MICRO_BATCH RANKS OUT` under torchrun; rank 0 writes OUT. It runs in the job's
interpreter and depends only on torch.
"""

import json
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterable
from pathlib import Path
from statistics import median
from typing import Any, Final

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.profiler import ProfilerActivity, profile

# Make zrun importable in the job's interpreter. Its folder comes last, so that it shadows none of the user's modules.
sys.path.append(str(Path(__file__).resolve().parents[2]))

from zrun.plan.model_probe import create_model, find_units, import_callable

STEPS: Final = 5
AUTO_PARTS: Final = 16
"""`auto` wraps a module once its unwrapped parameters reach 1 / AUTO_PARTS of the model."""
COLLECTIVES: Final = {
    "c10d::_allgather_base_": "all_gather",
    "c10d::_reduce_scatter_base_": "reduce_scatter",
    "c10d::allreduce_": "all_reduce",
}
Step = Callable[[], None]


def list_wrap_policies(model: nn.Module) -> dict[str, list[str]]:
    """Return the module names that each policy wraps with FSDP, innermost first.

    `layer` wraps the members of the innermost lists of modules, and `superblock` those of the outermost. A policy that
    wraps nothing, or the same as an earlier one, is left out and so is not measured.
    """
    names = {id(module): name for name, module in model.named_modules()}
    policies = {
        "layer": [names[id(unit)] for unit in find_units(model, outermost=False)],
        "superblock": [names[id(unit)] for unit in find_units(model, outermost=True)],
        "auto": select_by_size(model),
    }

    unique: dict[str, list[str]] = {}
    for policy, unit_names in policies.items():
        if unit_names and unit_names not in unique.values():
            unique[policy] = unit_names
    return unique


def select_by_size(model: nn.Module) -> list[str]:
    """Select modules like torch's size_based_auto_wrap_policy, with a threshold relative to the model size."""
    threshold = sum(parameter.numel() for parameter in model.parameters()) / AUTO_PARTS
    wrapped: list[str] = []

    def visit(name: str, module: nn.Module) -> int:
        """Add the large modules of this subtree to `wrapped`, and return how many parameters remain unwrapped."""
        own = sum(parameter.numel() for parameter in module.parameters(recurse=False))
        unwrapped = own + sum(visit(f"{name}.{key}" if name else key, child) for key, child in module.named_children())
        # The root, whose name is empty, is always wrapped. A container has no forward, so FSDP cannot wrap it.
        if name and unwrapped >= threshold and not isinstance(module, nn.ModuleList | nn.ModuleDict):
            wrapped.append(name)
            return 0
        return unwrapped

    visit("", model)
    return wrapped


def benchmark_policy(
    model_name: str, loss_name: str, micro_batch: int, names: list[str], device: torch.device
) -> dict[str, Any]:
    """Time a few steps after a warm-up step, then profile one more. Call on every rank."""
    torch.manual_seed(0)
    model = create_model(model_name).to(device)
    modules = dict(model.named_modules())
    for name in names:
        fully_shard(modules[name])
    fully_shard(model)

    loss: Callable[[nn.Module, int], Tensor] = import_callable(loss_name)
    optimizer = torch.optim.AdamW(model.parameters())

    def step() -> None:
        optimizer.zero_grad()
        with torch.device(device):
            loss(model, micro_batch).backward()  # type: ignore[no-untyped-call]
        optimizer.step()
        if device.type == "cuda":
            torch.cuda.synchronize()

    times_s = [time_step(step, device) for _ in range(STEPS + 1)]

    # On a CPU, the profiler sees only a step's own allocations. So count what stays allocated between steps.
    optimizer.zero_grad()
    resident = local_bytes(model.parameters()) + local_bytes(
        value for state in optimizer.state.values() for value in state.values()
    )
    peak, calls = profile_step(step, resident, device)
    return {"units": len(names), "step_s": median(times_s[1:]), "peak_bytes": peak, "collectives": calls}


def time_step(step: Step, device: torch.device) -> float:
    """Return the duration of one step on the slowest rank. Call on every rank."""
    dist.barrier()
    began = time.perf_counter()
    step()
    seconds = torch.tensor([time.perf_counter() - began], device=device)
    dist.all_reduce(seconds, op=dist.ReduceOp.MAX)
    return float(seconds.item())


def profile_step(step: Step, resident: int, device: torch.device) -> tuple[int, dict[str, int]]:
    """Run a step and return (this rank's peak bytes, collective counts). CPU peaks come from allocator events."""
    cuda = device.type == "cuda"
    if cuda:
        torch.cuda.reset_peak_memory_stats()
    with profile(activities=[ProfilerActivity.CPU], profile_memory=not cuda) as profiler:
        step()

    results: Any = profiler.profiler
    events = sorted(results.kineto_results.events(), key=lambda event: event.start_ns())
    calls = Counter(COLLECTIVES[event.name()] for event in events if event.name() in COLLECTIVES)

    allocated = peak = 0
    for event in events:
        if event.name() == "[memory]":
            allocated += event.nbytes()  # negative when memory is freed
            peak = max(peak, allocated)
    return (torch.cuda.max_memory_allocated() if cuda else resident + peak), dict(calls)


def local_bytes(tensors: Iterable[Any]) -> int:
    parts = [
        tensor.to_local() if isinstance(tensor, DTensor) else tensor for tensor in tensors if isinstance(tensor, Tensor)
    ]
    return sum(part.numel() * part.element_size() for part in parts)


def main(model_name: str, loss_name: str, micro_batch: int, ranks: int) -> dict[str, Any]:
    backend, device = _init_distributed(ranks)
    with torch.device("meta"):
        policies = list_wrap_policies(create_model(model_name))
    rows = [
        {"wrap": policy, **benchmark_policy(model_name, loss_name, micro_batch, names, device)}
        for policy, names in policies.items()
    ]
    return {"backend": backend, "ranks": ranks, "micro_batch": micro_batch, "rows": rows}


def _init_distributed(ranks: int) -> tuple[str, torch.device]:
    """Initialize the default process group and return (backend, this rank's device). Call on every rank."""
    cuda = torch.cuda.is_available() and torch.cuda.device_count() >= ranks
    device = torch.device("cuda", dist.get_node_local_rank()) if cuda else torch.device("cpu")
    if cuda:
        torch.cuda.set_device(device)
    else:
        torch.set_num_threads(1)
    backend = "nccl" if cuda else "gloo"
    dist.init_process_group(backend)
    return backend, device


if __name__ == "__main__":
    sys.path.insert(0, str(Path.cwd()))
    result = main(sys.argv[1], sys.argv[2], int(sys.argv[3]), int(sys.argv[4]))
    if dist.get_rank() == 0:
        Path(sys.argv[5]).write_text(json.dumps(result))
    dist.barrier()
    dist.destroy_process_group()
