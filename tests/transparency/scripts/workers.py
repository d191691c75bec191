"""`workers.py HOW:SIZE ...`: starts one process group after another, and prints how its workers have ended.

The last worker exits with a status of its own. With HOW `terminate`, the script ends the workers after their steps.
"""

if __name__ == "__main__":  # it examines the main module, which a worker does not have yet
    import probe

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
import torch.multiprocessing as mp


def train(rank, size, how, parent):
    dist.init_process_group("gloo", f"file://{os.environ['SIDE_ROOT']}/store-{how}", rank=rank, world_size=size)
    torch.manual_seed(0)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
    optimizer = torch.optim.AdamW(model.parameters())
    for batch in torch.utils.data.DataLoader(torch.randn(48, 4)[rank::size], batch_size=4, shuffle=True):
        optimizer.zero_grad()
        model(batch).square().mean().backward()
        optimizer.step()
    if rank == 0:
        torch.save(model.state_dict(), f"{how}.pt")
    if rank == size - 1:
        print(how, os.getppid() == parent, signal.getsignal(signal.SIGTERM), os.environ.get("RANK"), flush=True)
    dist.barrier()
    if how == "terminate":
        Path(f"idle-{rank}").touch()
        time.sleep(600)
    dist.destroy_process_group()
    if rank == size - 1 and how != "torch":
        sys.exit(7)


def run(how, size):
    arguments = (size, how, os.getpid())
    if how == "torch":
        return mp.spawn(train, arguments, size)
    if how == "subprocess":
        calls = (f"import workers; workers.train{rank, *arguments}" for rank in range(size))
        processes = [subprocess.Popen([sys.executable, "-B", "-c", call]) for call in calls]
        return [process.wait() for process in processes]

    context = mp.get_context("spawn" if how == "spawn" else "fork")
    workers = [context.Process(target=train, args=(rank, *arguments)) for rank in range(how == "parent", size)]
    for worker in workers:
        worker.start()
    if how == "parent":
        train(0, *arguments)
    while how == "terminate" and len(list(Path().glob("idle-*"))) < size:
        time.sleep(0.02)
    for worker in workers:
        if how == "terminate":
            worker.terminate()
        worker.join()
    return [worker.exitcode for worker in workers]


if __name__ == "__main__":
    probe.record()
    if len(sys.argv) > 2:
        import torch._dynamo  # or each forked worker would
    for word in sys.argv[1:]:
        how, size = word.split(":")
        print(run(how, int(size)), flush=True)
