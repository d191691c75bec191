"""Initializes the process group of a local benchmark: on GPUs if there is one per rank, otherwise on the CPU."""

import torch
import torch.distributed as dist


def init_distributed(ranks: int) -> tuple[str, torch.device]:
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
