"""Trains 200 MB of state on a node that appears to have 16 cores, so that zrun copies and restores it on threads.

    large_state.py ddp|fsdp [STEP [wait]]

In the first attempt, the last rank kills itself at the start of STEP, or waits there to be killed.
With TEST_DEVICE set, the state is on that device.
"""

import hashlib
import os
import signal
import sys
import threading

import torch
import torch.distributed as dist
from torch import nn

from zrun.worker import Session

os.sched_getaffinity = lambda _: set(range(16))
if "TEST_DEVICE" in os.environ:
    from tests.device.accelerator import BACKEND, DEVICE
else:
    BACKEND, DEVICE = "gloo", torch.device("cpu")


def report_thread(*_):
    sys.setprofile(None)
    os.write(1, f"thread {threading.current_thread().name}\n".encode())


def build_model(strategy):
    layers = [nn.Linear(8, 2001), nn.Linear(2001, 7001), nn.Tanh(), nn.Linear(7001, 400), nn.Linear(400, 1)]
    model = nn.Sequential(*layers).to(DEVICE)
    if strategy == "ddp":
        return nn.parallel.DistributedDataParallel(model)
    from torch.distributed.fsdp import fully_shard

    return fully_shard(model, mesh=dist.init_device_mesh(DEVICE.type, (dist.get_world_size(),)))


def weights_digest(model):
    """Covers the replicas or shards of all ranks."""
    own = hashlib.sha256()
    for parameter in model.parameters():
        local = parameter.to_local() if hasattr(parameter, "to_local") else parameter
        own.update(local.detach().cpu().numpy().tobytes())
    everyone = [None] * dist.get_world_size()
    dist.all_gather_object(everyone, own.hexdigest(), dist.new_group(backend="gloo"))
    return hashlib.sha256(repr(everyone).encode()).hexdigest()


def main(strategy, kill_at="0", mode="kill"):
    threading.setprofile(report_thread)
    dist.init_process_group(BACKEND)
    torch.manual_seed(0)
    model = build_model(strategy)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)
    armed = os.environ.get("ZRUN_ATTEMPT") == "1" and dist.get_rank() == dist.get_world_size() - 1
    with Session(model=model, optimizer=optimizer) as run:
        for step in run.steps(total=8):
            if armed and step == int(kill_at):
                if mode == "wait":
                    threading.Event().wait()
                os.kill(os.getpid(), signal.SIGKILL)
            inputs = torch.randn(2, 8, generator=torch.Generator().manual_seed(10 * step + dist.get_rank()))
            model(inputs.to(DEVICE)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
    print(f"weights sha256={weights_digest(model)}")


if __name__ == "__main__":
    main(*sys.argv[1:])
