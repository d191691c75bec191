"""The record that a story's script keeps of itself, and the faults that it suffers on request. Does not use zrun.

Each process writes JSON lines to a file of its own in `records/`. The test steers it through files in the working
directory: `.pace` holds the seconds that a step sleeps, `.fault` holds the next fault, `.bug` an error that recurs in
every attempt, and `.server` an address that a rank reads from. Without them, as in the reference run, the script trains
at full speed. They are hidden, because a change of a visible file that the script reads at its start is an edit.
"""

import atexit
import hashlib
import json
import os
import signal
import sys
import time
import urllib.request
from pathlib import Path

import torch
from torch import nn

# As for a user who has not installed them. Trainer would import them in every rank, for much of a story's CPU time.
for _library in ("deepspeed", "datasets", "peft"):
    sys.modules.setdefault(_library, None)

RANK = int(os.environ["RANK"])
WORLD = int(os.environ["WORLD_SIZE"])
BATCH = 2
EPOCH_STEPS = 10
EPOCHS = 32
STEPS = EPOCHS * EPOCH_STEPS
SAVE_STEPS = 20
EVALUATION_STEPS = 50
BUCKET_MB = 100 / 2**20
"""So small that DDP reduces the gradients in several collectives, as it does for a real model."""

Path("records").mkdir(exist_ok=True)
_record = Path("records", f"{os.environ.get('ZRUN_ATTEMPT', '1')}-{RANK}.jsonl").open("x", buffering=1)  # noqa: SIM115
_samples = []


class Samples(torch.utils.data.Dataset):
    def __init__(self, count=BATCH * EPOCH_STEPS * WORLD):
        self.count = count

    def __len__(self):
        return self.count

    def __getitem__(self, index):
        return {"features": torch.sin(torch.arange(4.0) + index), "index": index}


def network():
    """Its dropout makes the result depend on the generators. Its BatchNorm has buffers, which DDP broadcasts."""
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Tanh(), nn.Dropout(0.2), nn.Linear(8, 4))


def gather(sharded, whole):
    """Copy a model that FSDP has sharded into one that it has not. The buffers are this rank's own."""
    parameters = {name: shard.full_tensor() for name, shard in sharded.named_parameters()}
    whole.load_state_dict(sharded.state_dict() | parameters)
    return whole


def loss(net, features):
    return (net(features) - features.flip(1)).square().mean()


def sets_up():
    """Call after the process group exists, and before the training is restored."""
    _suffer(None)
    _download(None)


def begins(step, index):
    """Call with the step's batch, before the forward pass."""
    _samples[:] = index.tolist()
    _list_checkpoints()
    _note(begun=step)
    if _read(".count-overlaps"):  # the one thing that only zrun knows
        _note(overlapped=sys.modules["zrun.state.tensors.side_copy"].SideCopy.verified)
    _suffer(step)
    _download(step)
    time.sleep(_read(".pace") or 0)


def completes(step):
    """Call right after the optimizer's update."""
    _note(completed=step)
    print(f"\ntrained step {step} on {_samples}\n", end="")  # a progress bar's line began in an earlier step


def evaluates(step):
    """Call in an evaluation, which must follow at least every EVALUATION_STEPS steps."""
    _meet_bug(step)


def finishes(net):
    _list_checkpoints()
    _meet_bug(None)
    device = next(net.parameters()).device.type
    _note(weights=_digest(net.named_parameters()), buffers=_digest(net.named_buffers()), device=device)
    if "ZRUN_ATTEMPT" not in os.environ:
        # A Gloo thread that frees its last tensor while Python finalizes aborts the rank. Only zrun tolerates that.
        atexit.register(os._exit, 0)


def _digest(named_tensors):
    values = repr([tensor.cpu().tolist() for _, tensor in sorted(named_tensors)])
    assert "nan" not in values
    return hashlib.sha256(values.encode()).hexdigest()


def _note(**facts):
    _record.write(json.dumps(facts) + "\n")


def _read(name):
    try:
        return json.loads(Path(name).read_text())
    except FileNotFoundError:
        return None


def _list_checkpoints():
    """Record the steps that zrun has on disk."""
    if RANK == 0 and (folder := os.environ.get("ZRUN_CHECKPOINT_DIR")):
        _note(disk=sorted(int(one.name[5:]) for one in Path(folder).glob("step-??????")))


def _meet_bug(step):
    """`step` is that of an evaluation, or None after the training."""
    if _read(".bug") == {"rank": RANK, "step": step}:
        _note(fault="bug", step=step)
        raise KeyError("the story's bug")


def _download(step):
    server = _read(".server")
    if server and server["rank"] == RANK:
        try:
            urllib.request.build_opener(urllib.request.ProxyHandler({})).open(server["url"]).close()
        except OSError:
            _note(fault="outage", step=step)
            raise


def _suffer(step):
    """`position` counts the steps since the script's last save. It is null for a fault during the set-up."""
    fault = _read(".fault")
    if not fault or fault["rank"] != RANK or fault["position"] != (step and step % SAVE_STEPS):
        return
    Path(".fault").unlink()
    _note(fault=fault["kind"], step=step)
    if fault["kind"] == "kill":
        os.kill(os.getpid(), signal.SIGKILL)
    elif fault["kind"] == "hang":
        time.sleep(3600)
    raise ValueError("the story's exception")
