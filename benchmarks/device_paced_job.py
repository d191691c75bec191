"""The jobs of device_paced.py. Each appends a JSON line to `steps.jsonl` for each step that rank 0 finishes."""

import argparse
import json
import os
import signal
import threading
import time
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from benchmarks.device_paced import BLOCKS, WIDTH
from tests.null_gpu.controls import busy
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.fsdp import fully_shard

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--job", choices=("session", "trainer"), default="session")
parser.add_argument("--steps", type=int, required=True)
parser.add_argument("--step-s", type=float, required=True)
parser.add_argument("--kill-at", type=float, default=0, help="a step, whose fraction is the moment within it")
parser.add_argument("--dcp-every", type=int, default=0)
args = parser.parse_args()

restarts = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0")
device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
torch.cuda.set_device(device)
store, rank, world = next(dist.rendezvous("env://"))  # torchrun's store keeps the keys of earlier attempts
dist.init_process_group("cpu:gloo,cuda:nccl", store=dist.PrefixStore(restarts, store), rank=rank, world_size=world)


def block():
    """As many modules and tensors as a block of GPT-2."""
    sizes = ((1, 3), (3, 1), (1, 4), (4, 1))
    first, second, third, fourth = (nn.Linear(inputs * WIDTH, outputs * WIDTH) for inputs, outputs in sizes)
    return nn.Sequential(nn.LayerNorm(WIDTH), first, second, nn.LayerNorm(WIDTH), third, nn.ReLU(), fourth)


with device:
    model = nn.Sequential(*(block() for _ in range(BLOCKS)))
if args.job == "session":
    for module in (*model, model):
        fully_shard(module)
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)


def record(step):
    if rank == 0:
        with Path("steps.jsonl").open("a") as file:
            print(json.dumps([step, time.time()]), file=file)


def train(step):
    if rank == 1 and step == int(args.kill_at) and not Path("killed").exists():
        Path("killed").touch()
        threading.Timer(args.kill_at % 1 * args.step_s, os.kill, (os.getpid(), signal.SIGKILL)).start()
    busy(0.3 * args.step_s)  # first, so that the host runs ahead as it does of real kernels
    loss = model(torch.empty(4, WIDTH, device=device)).sum()
    busy(0.6 * args.step_s)
    loss.backward()
    optimizer.step()
    busy(0.1 * args.step_s)
    optimizer.zero_grad()
    loss.item()
    record(step)


def train_with_trainer():
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Paced(nn.Module):
        def __init__(self):
            super().__init__()
            self.blocks = model

        def forward(self, features):
            busy(0.9 * args.step_s)
            return {"loss": self.blocks(features).sum()}

    class Steps(TrainerCallback):
        def on_optimizer_step(self, *_, **__):
            busy(0.1 * args.step_s)

        def on_step_end(self, _args, state, _control, **_):
            record(state.global_step)

    arguments = TrainingArguments("output", max_steps=args.steps, save_strategy="no", report_to="none")
    data = [{"features": torch.ones(WIDTH)}] * 16 * args.steps
    Trainer(model=Paced(), args=arguments, train_dataset=data, callbacks=[Steps()]).train()


def train_with_session():
    from zrun.worker import Session

    with Session(model=model, optimizer=optimizer) as run:
        for step in run.steps(total=args.steps):
            train(step)


def state():
    return dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True))


def train_with_dcp():
    done = max((int(path.parent.name) for path in Path("dcp").glob("*/.metadata")), default=0)
    if done:
        dcp.load(saved := state(), checkpoint_id=f"dcp/{done}")
        set_state_dict(model, optimizer, model_state_dict=saved["model"], optim_state_dict=saved["optimizer"])
    saving, group = None, dist.new_group(backend="gloo")
    for step in range(done + 1, args.steps + 1):
        train(step)
        if args.dcp_every and step % args.dcp_every == 0:
            if saving is not None:
                saving.result()
            # With copy-ahead, the writer waits for the training stream again and again, and takes several steps.
            writer = dcp.FileSystemWriter(f"dcp/{step}", per_thread_copy_ahead=0)
            saving = dcp.async_save(state(), storage_writer=writer, process_group=group)
    if saving is not None:
        saving.result()


if under_zrun := "ZRUN_JOB" in os.environ:
    from zrun.restart.models.checksums import Checksums

    real = Checksums.result  # the null GPU computes nothing, so do the work and ignore its result
    Checksums.result = lambda self: ["" for _ in real(self)]
if args.job == "trainer":
    train_with_trainer()
elif under_zrun:
    train_with_session()
else:
    train_with_dcp()
dist.destroy_process_group()
