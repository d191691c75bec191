"""The record that a row's script keeps of itself, and the place where it meets its event. Does not use zrun.

Each process writes JSON lines to a file of its own in `records/`. If the test has created `.hold`, rank 1 of the first
attempt waits in EVENT_STEP until `.order` says how to go on. So an event falls on the same step on any machine.
"""

import functools
import hashlib
import json
import multiprocessing
import os
import signal
import time
from pathlib import Path

import torch

EVENT_STEP = 8
SLOW_STEP_S = 1.5
"""Keeps the job from finishing while its ranks agree on a step to stop at."""

_ATTEMPT = int(os.environ.get("ZRUN_ATTEMPT", "1"))
_RANK = int(os.environ["RANK"])


@functools.cache
def _open_record():
    Path("records").mkdir(exist_ok=True)
    return Path("records", f"{_ATTEMPT}-{_RANK}.jsonl").open("x", buffering=1)


_IS_FORK_SERVER = getattr(multiprocessing.current_process(), "_inheriting", False)
# A task of srun runs its imports twice, and any other rank must not.
if "SLURM_PROCID" not in os.environ and not _IS_FORK_SERVER:
    _open_record()


def begins(step, tokens, optimizer):
    """Call with the step's batch, before the forward pass. A sample's first token is its id."""
    _note(begun=step, samples=tokens.cpu()[:, 0].tolist(), rate=float(optimizer.param_groups[0]["lr"]))
    print(f"training step {step}", flush=True)
    if (_ATTEMPT, _RANK) == (1, 1) and step >= EVENT_STEP and Path(".hold").exists():
        _follow_order()


def completes(step):
    _note(completed=step)


def finishes(model):
    """Call with the outermost wrapper, while it is still on the GPU."""
    digest = hashlib.sha256()
    for parameter in model.parameters():
        shard = _local_shard(parameter).detach().cpu().float()
        assert shard.isfinite().all()
        digest.update(shard.numpy().tobytes())

    _note(weights=digest.hexdigest(), sharding=_sharding(model), device=next(model.parameters()).device.type)
    torch.distributed.barrier()


def _local_shard(parameter):
    if hasattr(parameter, "to_local"):
        return parameter.to_local()
    return getattr(parameter, "ds_tensor", parameter)


def _sharding(model):
    """Frameworks fall back to another strategy in silence, so look at what they have built."""
    if hasattr(model, "zero_optimization_stage"):
        return f"zero{model.zero_optimization_stage():d}"
    if any(hasattr(parameter, "to_local") for parameter in model.parameters()):
        return "fsdp2"
    return {"FullyShardedDataParallel": "fsdp1", "DistributedDataParallel": "ddp"}[type(model).__name__]


def _follow_order():
    _note(held=True)
    while not Path(".order").exists():
        time.sleep(0.05)

    order = Path(".order").read_text()
    if order == "kill":
        os.kill(os.getpid(), signal.SIGKILL)
    elif order == "hang":
        time.sleep(3600)
    else:
        time.sleep(SLOW_STEP_S)


def _note(**facts):
    _open_record().write(json.dumps(facts) + "\n")
