"""Trains under Session, writes down what zrun does on the GPU, and kills rank 1. The next attempt does nothing."""

import json
import os
import signal
import sys
import threading
import time
from pathlib import Path

if os.environ["ZRUN_ATTEMPT"] != "1":
    sys.exit(0)

import torch
import torch.distributed as dist
from tests.null_gpu import controls

from zrun.worker import Session

device = torch.device("cuda", dist.get_node_local_rank())
torch.cuda.set_device(device)
dist.init_process_group("nccl", device_id=device)
model, values = torch.nn.Linear(8, 8).to(device), torch.ones(8).to(device)
timed, elapsed_time = [], torch.cuda.Event.elapsed_time
torch.cuda.Event.elapsed_time = lambda *events: timed.append(1) or elapsed_time(*events)


def events_of(action):
    before = controls.calls("cudaEventRecord")
    action()
    return controls.calls("cudaEventRecord") - before


group = dist.group.WORLD._get_backend(device)
with Session(model=model) as run:
    for step in run.steps(total=30):
        time.sleep(0.05)
        # Only a call through the dispatcher is recorded.
        recorded = events_of(lambda: dist.all_reduce(values, async_op=True))
        direct = events_of(lambda: group.allreduce([values]))
        torch.cuda.synchronize()
        if step == 20 and dist.get_rank() == 0:
            monitors = any(thread.name == "zrun device monitor" for thread in threading.enumerate())
            Path("seen.json").write_text(
                json.dumps({"records": recorded > direct, "monitors": monitors, "times": timed})
            )
        if step == 22 and dist.get_rank() == 1:
            os.kill(os.getpid(), signal.SIGKILL)
