"""`own_ranks.py HOW:SIZE:EVENT ...`: starts one process group after another, each with its own checkpoint.

An event of the training happens at step 25, once. Apart from mp.spawn, the parent ignores how its workers end.
"""

import json
import os
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
import torch.multiprocessing as mp


def wait_for(name):
    while not Path(name).exists():
        time.sleep(0.02)


def disturb(name, event):
    Path(f"{name}.tmp").write_text(str(os.getpid()))
    Path(f"{name}.tmp").rename(f"{name}.pid")
    if event == "kill":
        os.kill(os.getpid(), signal.SIGKILL)
    elif event == "raise":
        raise ValueError("a bad trial")
    elif event == "mismatch":
        dist.barrier()
    elif event in ("hold", "terminate", "dismiss", "command", "pause", "monitor"):
        wait_for(f"{name}.release")


def train(rank, size, port, name, event):
    saved = torch.load(f"{name}.pt") if Path(f"{name}.pt").exists() else None
    dist.init_process_group("gloo", f"tcp://127.0.0.1:{port}", rank=rank, world_size=size)
    if event == "idle":
        if rank == 0:
            disturb(name, "hold")
        dist.barrier()
        dist.destroy_process_group()
        return

    torch.manual_seed(0)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
    optimizer = torch.optim.SGD(model.parameters(), 0.01, momentum=0.9)
    done = 0
    if saved:
        model.load_state_dict(saved["model"])
        optimizer.load_state_dict(saved["optimizer"])
        done = saved["step"]
    data = torch.utils.data.Subset(torch.randn(size, 40, 4)[rank], range(done, 40))
    loader = torch.utils.data.DataLoader(data, num_workers=1, multiprocessing_context="fork")
    for step, batch in enumerate(loader, done + 1):
        if (rank, step) == (size - 1, 25) and not Path(f"{name}.pid").exists():
            disturb(name, event)
        time.sleep(0.02)
        optimizer.zero_grad()
        model(batch).square().mean().backward()
        optimizer.step()
        if rank == 0 and step % 10 == 0:
            torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step}, f"{name}.tmp")
            Path(f"{name}.tmp").replace(f"{name}.pt")
    print(f"rank {rank} of {name} is done", flush=True)
    dist.barrier()
    dist.destroy_process_group()


def run(name, how, size, event):
    with socket.create_server(("127.0.0.1", 0)) as probe:
        arguments = (size, probe.getsockname()[1], name, event)
    if how == "torch":
        return mp.spawn(train, arguments, size)
    if how == "subprocess":
        commands = ([sys.executable, __file__, "--worker", json.dumps([rank, *arguments])] for rank in range(size))
        processes = list(map(subprocess.Popen, commands))
        return [process.wait() for process in processes]

    context = mp.get_context("fork" if how == "parent" else how)
    workers = [context.Process(target=train, args=(rank, *arguments)) for rank in range(how == "parent", size)]
    for worker in workers:
        worker.start()
    if how == "parent":
        train(0, *arguments)
    if event in ("terminate", "dismiss"):
        wait_for(f"{name}.pid")
        for worker in workers:
            os.kill(worker.pid, signal.SIGTERM if event == "terminate" else signal.SIGKILL)
    elif event == "command":
        wait_for(f"{name}.pid")
        subprocess.run(["sh", "-c", f"sleep 4; kill -9 {workers[-1].pid}"], check=True)
    elif event == "monitor":
        wait_for(f"{name}.pid")
        monitor = subprocess.Popen(["sh", "-c", "sleep 3; touch monitoring; exec sleep 1000"])
        workers[-1].join()
        monitor.kill()
    elif event == "pause":
        wait_for(f"{name}.pid")
        os.kill(workers[-1].pid, signal.SIGSTOP)
        os.kill(workers[-1].pid, signal.SIGCONT)
    for worker in workers:
        worker.join()
    return [worker.exitcode for worker in workers]


if __name__ == "__main__" and sys.argv[1] == "--worker":
    train(*json.loads(sys.argv[2]))
elif __name__ == "__main__":
    if any(word.startswith(("fork:", "parent:")) for word in sys.argv):
        import torch._dynamo  # or each forked worker would
    helper = mp.get_context("fork").Process(target=signal.raise_signal, args=(signal.SIGKILL,))
    helper.start()
    helper.join()
    for number, word in enumerate(sys.argv[1:], 1):
        how, size, event = word.split(":")
        print(f"group-{number} ended with {run(f'group-{number}', how, int(size), event)}")
