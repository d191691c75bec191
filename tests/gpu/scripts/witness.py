"""Records what a rank does, and injects the test's fault into the last rank.

The test sets TEST_RECORDS to a file, which gets a line of JSON for each event, and TEST_FAULT to the fault's name.
"""

import hashlib
import json
import os
import signal
import sys
import threading
import time

import torch
import torch.distributed as dist

RANK = int(os.environ.get("RANK", "0"))
WORLD = int(os.environ.get("WORLD_SIZE", "1"))
ATTEMPT = int(os.environ.get("ZRUN_ATTEMPT", "1"))
FAULT_STEP = int(os.environ.get("TEST_FAULT_STEP", "0"))
PLANNED_FAULT = os.environ.get("TEST_FAULT", "")
"""The same on all ranks, and in all attempts."""
FAULT = PLANNED_FAULT if ATTEMPT == 1 and RANK == WORLD - 1 else ""
_PAUSE_S = float(os.environ.get("TEST_PAUSE_S", "0"))
_STUCK_CYCLES = 480_000_000_000
"""Four minutes at 2 GHz. The kernel outlasts zrun's wait, but ends by itself if nothing can kill it."""


def note(event, **fields):
    line = {"event": event, "time": time.time(), "attempt": ATTEMPT, "rank": RANK, "pid": os.getpid(), **fields}
    descriptor = os.open(os.environ["TEST_RECORDS"], os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
    os.write(descriptor, f"{json.dumps(line)}\n".encode())
    os.close(descriptor)


def strikes(fault, step):
    """Return whether this fault is due in this step, and record it if so."""
    if (fault, step) != (FAULT, FAULT_STEP):
        return False
    side_copy = getattr(sys.modules.get("zrun.state.tensors.side_copy"), "SideCopy", None)
    note("fault", step=step, overlapped=getattr(side_copy, "verified", None))
    return True


def deadlock():
    lock = threading.Lock()
    with lock:
        lock.acquire()


def stick_kernel():
    torch.cuda._sleep(_STUCK_CYCLES)


def begins(step):
    """Call it before the step's forward pass."""
    if strikes("kernel", step):
        stick_kernel()
        # A kernel's first launch loads its module, and holds a lock of the driver until the GPU is idle.
        torch.ones(4, device="cuda").lgamma().sum().item()
    if strikes("assert", step):
        torch.zeros(4, device="cuda")[torch.tensor([9], device="cuda")]
    if strikes("memory", step):
        torch.empty(1 << 40, dtype=torch.uint8, device="cuda")
    if strikes("freeze", step):
        os.kill(os.getpid(), signal.SIGSTOP)
    if strikes("idle", step):
        deadlock()


def computes(step, loss):
    note("loss", step=step, loss=loss.item())


def completes(step):
    """Call it after the step's update. No pause lies between a snapshot and the next update, so that those overlap."""
    note("step", step=step)
    if ATTEMPT == 1:
        time.sleep(_PAUSE_S)
    if strikes("kill", step):
        os.kill(os.getpid(), signal.SIGKILL)


def finishes(model):
    """Record a digest of this rank's share of the weights."""
    peak_bytes = torch.cuda.max_memory_allocated()
    digest = hashlib.sha256()
    is_finite = True
    for parameter in model.parameters():
        shard = getattr(parameter, "ds_tensor", parameter).detach()
        if hasattr(shard, "to_local"):
            shard = shard.to_local()
        values = shard.cpu().float()
        is_finite &= bool(values.isfinite().all())
        digest.update(values.numpy().tobytes())
    note("finish", weights=digest.hexdigest()[:16], is_finite=is_finite, peak_bytes=peak_bytes)
    if dist.is_initialized():
        dist.barrier()
        dist.destroy_process_group()
