"""`child_saves.py WRITER`: a loop that has another process write its checkpoints, and is killed twice."""

import argparse
import copy
import multiprocessing
import os
import signal
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import torch


def write(state):
    path = Path(f"out/step-{state['step']}.pt")
    path.parent.mkdir(exist_ok=True)
    torch.save(state, path.with_suffix(".tmp"))
    path.with_suffix(".tmp").replace(path)
    assert torch.load(path)["step"] == state["step"]
    Path(f"out/step-{state['step'] - 10}.pt").unlink(missing_ok=True)


def serve(queue):
    for state in iter(queue.get, None):
        write(state)
        queue.task_done()


def in_fork(target, *arguments):
    process = multiprocessing.get_context("fork").Process(target=target, args=arguments)
    process.start()
    return process


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("writer")
    parser.add_argument("--resume")
    options = parser.parse_args()

    queue = multiprocessing.get_context("fork").JoinableQueue()
    if options.writer == "early":
        in_fork(serve, queue)
    pool = ProcessPoolExecutor(1, multiprocessing.get_context("spawn"))

    model = torch.nn.Linear(16, 16)
    optimizer = torch.optim.AdamW(model.parameters())
    done = 0
    if options.resume:
        state = torch.load(options.resume)
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])
        done = state["step"]

    for step in range(done + 1, 51):
        if step == done + 25:
            os.kill(os.getpid(), signal.SIGKILL)
        model(torch.ones(16)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()

        state = copy.deepcopy({"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step})
        if step % 10 == 2:
            in_fork(torch.save, {"features": torch.ones(3)}, f"cache-{step}.pt").join()
        elif step % 10 == 0 and options.writer == "fork":
            in_fork(write, state).join()
        elif step % 10 == 0 and options.writer == "pool":
            pool.submit(write, state).result()
        elif step % 10 == 0:
            queue.put(state)
            queue.join()
    queue.put(None)


if __name__ == "__main__":
    main()
