"""Model wrapping, optimizers and gradient synchronization for five data-parallel strategies."""

import ctypes
import hashlib
import os
import shutil
from contextlib import AbstractContextManager, nullcontext

import torch
import torch.distributed as dist
from model import HybridLM, Layer, SuperBlock
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FSDPModule, fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel

STRATEGIES = ("ddp", "zero1", "zero2", "zero3", "hsdp")


def start() -> torch.device:
    """Initialize the process group and return this rank's device, which is a GPU if there is one."""
    if torch.cuda.is_available():
        if torch.cuda.device_count() < int(os.environ.get("LOCAL_WORLD_SIZE", "1")):
            # NCCL lets ranks share a GPU only if it takes them for different hosts. That is slow, and only for a demo.
            os.environ["NCCL_HOSTID"] = f"rank-{os.environ['RANK']}"
        device = torch.device("cuda", int(os.environ.get("LOCAL_RANK", "0")) % torch.cuda.device_count())
        torch.cuda.set_device(device)
    else:
        device = torch.device("cpu")
        if os.environ.get("LOCAL_RANK", "0") == "0" and (torch.cuda.device_count() or shutil.which("nvidia-smi")):
            print(f"training on CPUs: {why_no_gpus()}", flush=True)
        if int(os.environ.get("LOCAL_WORLD_SIZE", "1")) > 1:
            torch.set_num_threads(1)  # the ranks share the cores
    dist.init_process_group("nccl" if device.type == "cuda" else "gloo")
    return device


def why_no_gpus() -> str:
    try:
        torch.cuda.init()
    except (AssertionError, RuntimeError) as error:  # a CPU build of torch, or a driver that is too old for it
        return str(error)
    return "torch sees no GPU"


def spread(model: HybridLM, strategy: str, wrap: str, device: torch.device) -> nn.Module:
    """Wrap the model. ddp and zero1 replicate the weights, and the other strategies shard them.

    zero2 gathers them once per step, and zero3 layer by layer. hsdp shards within each of two replica groups.
    """
    model.to(device)
    if strategy in {"ddp", "zero1"}:
        ddp: nn.Module = DistributedDataParallel(model, device_ids=[device.index] if device.type == "cuda" else None)
        return ddp
    world = dist.get_world_size()
    groups = 2 if strategy == "hsdp" and world % 2 == 0 else 1
    dims = (groups, world // groups) if strategy == "hsdp" else (world,)
    mesh = init_device_mesh(device.type, dims, mesh_dim_names=("replicate", "shard")[-len(dims) :])
    unit = Layer if wrap == "layer" else SuperBlock
    for module in [part for part in model.modules() if isinstance(part, unit)]:
        fully_shard(module, mesh=mesh, reshard_after_forward=strategy != "zero2")
    fully_shard(model, mesh=mesh, reshard_after_forward=strategy != "zero2")
    return model


def optimizer_for(model: nn.Module, strategy: str, lr: float) -> torch.optim.Optimizer:
    """AdamW; matrices decay, vectors (norms, rates) do not."""
    parameters = [one for one in model.parameters() if one.requires_grad]
    groups = [
        {"params": [one for one in parameters if one.dim() >= 2], "weight_decay": 0.1},
        {"params": [one for one in parameters if one.dim() < 2], "weight_decay": 0.0},
    ]
    if strategy == "zero1":
        return ZeroRedundancyOptimizer(groups, optimizer_class=torch.optim.AdamW, lr=lr, betas=(0.9, 0.95))
    return torch.optim.AdamW(groups, lr=lr, betas=(0.9, 0.95))


def syncing(model: nn.Module, last: bool) -> AbstractContextManager[None]:
    """Synchronize gradients only for the last micro-batch of a step."""
    if isinstance(model, FSDPModule):
        model.set_requires_gradient_sync(last)
    elif isinstance(model, DistributedDataParallel) and not last:
        return model.no_sync()
    return nullcontext()


def weights_digest(model: nn.Module) -> str:
    """SHA-256 over the full weights in fp32 in the order of their names. Every rank must take part."""
    inner = model.module if isinstance(model, DistributedDataParallel) else model
    digest = hashlib.sha256()
    for _, value in sorted(inner.state_dict().items()):
        whole: Tensor = value.full_tensor() if isinstance(value, DTensor) else value
        whole = whole.detach().to("cpu", torch.float32).contiguous()
        digest.update((ctypes.c_char * (whole.numel() * 4)).from_address(whole.data_ptr()))
    return digest.hexdigest()
