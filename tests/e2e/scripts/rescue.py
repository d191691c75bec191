"""`rescue.py KIND [--resume FOLDER]`: each rank saves its own shard every 10 steps, and again after an error.

The last rank fails once, after step 25 of 40. KIND says how, and what the blocks do.
"""

import argparse
import os
import signal
import threading
import time
from pathlib import Path

import torch
import torch.distributed as dist

parser = argparse.ArgumentParser()
parser.add_argument("kind")
parser.add_argument("--resume")
args = parser.parse_args()
os.chdir(os.environ.get("E2E_FOLDER", "."))

dist.init_process_group("gloo")
rank = dist.get_rank()
is_last = rank == dist.get_world_size() - 1
torch.manual_seed(0)
model = torch.nn.Linear(8, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
step = 0
shard = Path(f"out/shard-{rank}.pt")
shard.parent.mkdir(exist_ok=True)
if shard.exists() and (args.resume or args.kind != "option"):
    saved = torch.load(shard)
    model.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    step = saved["step"]
with Path(f"began-{rank}.log").open("a") as log:
    print(step, file=log)


def save(file=shard):
    torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step}, file)


def wait_until_the_survivor_is_in_a_collective():
    """Only a rank in a collective raises at its peer's exit. zrun kills one that is still computing."""
    if is_last:
        while not Path("failed-0").exists():
            time.sleep(0.01)
    else:
        barrier = dist.barrier(async_op=True)
        Path("failed-0").touch()
        barrier.wait()  # raises, since the last rank never joins


def fail():
    if args.kind in {"slow-rank", "option"}:  # as a check of the reduced loss does
        dist.barrier()
    elif args.kind in {"peer", "killed", "mixture"}:
        wait_until_the_survivor_is_in_a_collective()
    elif not is_last:
        return
    Path(f"failed-{rank}").write_text(repr(time.time()))
    if args.kind in {"killed", "mixture"}:
        os.kill(os.getpid(), signal.SIGKILL)
    raise ValueError("a fault that does not repeat")


def write_slowly(seconds):
    with Path("slow.bin").open("wb", buffering=0) as file:
        for _ in range(seconds * 10):
            file.write(bytes(4096))
            time.sleep(0.1)
    Path("written").touch()


def clean_up():
    match args.kind:
        case "slow-rank" | "option":  # a sharded save
            time.sleep(5 if is_last else 0)
            save()
            dist.barrier()
        case "peer" | "killed" if rank == 0:  # it only learns of the fault from its collective
            time.sleep(1)
            save("rescued.pt")
        case "mixture":
            time.sleep(2)
            save()
        case "stranded":
            dist.barrier(side_group)
        case "stranded-and-writing" | "stranded-and-blocked":
            writer = write_slowly if args.kind.endswith("writing") else lambda _: Path("fifo").write_text("state")
            threading.Thread(target=writer, args=(6,), daemon=True).start()
            dist.barrier(side_group)
        case "opened":
            with shard.open("wb"):
                dist.barrier(side_group)


side_group = dist.new_group()
try:
    while step < 40:
        torch.manual_seed(step)
        model(torch.randn(4, 8)).square().mean().backward()
        dist.all_reduce(torch.ones(1))
        optimizer.step()
        optimizer.zero_grad()
        step += 1
        if step % 10 == 0:
            save()
        if step == 25 and not Path(f"failed-{rank}").exists():
            fail()
except Exception:
    clean_up()
    raise
torch.save(model.weight, f"final-{rank}.pt")
dist.destroy_process_group()
