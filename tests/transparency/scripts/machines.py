"""Connects its ranks itself, on one or two machines. Rank 0 saves every 20 steps, and rank 1 is killed in step 50."""

import argparse
import os
import signal
import time
from pathlib import Path

import torch
import torch.distributed as dist


def work(local_rank, args):
    if args.port is None:
        dist.init_process_group("gloo")
    else:
        number = args.machine * max(1, args.workers) + local_rank
        dist.init_process_group("gloo", init_method=f"tcp://127.0.0.1:{args.port}", rank=number, world_size=2)
    rank = dist.get_rank()
    torch.manual_seed(0)
    network = torch.nn.Linear(8, 1)
    model = torch.nn.parallel.DistributedDataParallel(network)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    done = 0
    if args.resume:
        checkpoint = torch.load("last.pt")
        network.load_state_dict(checkpoint["model"])
        optimizer.load_state_dict(checkpoint["optimizer"])
        done = checkpoint["step"]

    for step in range(done + 1, 61):
        (model(torch.full((4, 8), step / 60 + rank)) - 1).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        time.sleep(0.01)
        steps = [torch.tensor(0), torch.tensor(0)]
        dist.all_gather(steps, torch.tensor(step))
        if rank == 0:
            with Path("../steps.log").open("a") as file:
                print(*map(int, steps), file=file)
            if step % 20 == 0:
                torch.save(
                    {"model": network.state_dict(), "optimizer": optimizer.state_dict(), "step": step}, "last.pt"
                )
        elif step == 50 and not Path("../fault").exists():
            Path("../fault").touch()
            os.kill(os.getpid(), signal.SIGKILL)
    dist.destroy_process_group()


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--machine", type=int, default=0)
    parser.add_argument("--workers", type=int, default=0, help="with 0, the script is a rank itself")
    parser.add_argument("--port", type=int, help="without it, the ranks meet as a launcher tells them")
    parser.add_argument("--resume", action="store_true")
    arguments = parser.parse_args()
    if arguments.workers:
        torch.multiprocessing.spawn(work, args=(arguments,), nprocs=arguments.workers)
    else:
        work(0, arguments)
