"""`old_weights.py CHILD`: a loop that saves at steps 10 and 20. Its child saves older weights at step 23.

The first attempt is killed at step 27, and the second prints what it has been told to load.
"""

import argparse
import copy
import multiprocessing
import os
import signal
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import torch


def convert():
    torch.save(torch.load("step-10.pt"), "converted.pt")


def evaluate(state, is_evaluated):
    is_evaluated.wait()
    torch.save(state, "evaluated.pt")


def export(weights):
    torch.save(weights, "exported.pt")


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("child")
    parser.add_argument("--resume")
    options = parser.parse_args()

    model = torch.nn.Linear(16, 16)
    optimizer = torch.optim.AdamW(model.parameters())
    done = 0
    if options.resume:
        print("loading", Path(options.resume).name)
        state = torch.load(options.resume)
        model.load_state_dict(state["model"])
        if "optimizer" in state:
            optimizer.load_state_dict(state["optimizer"])
        done = state["step"]

    fork = multiprocessing.get_context("fork")
    is_evaluated = fork.Event()
    pool = ProcessPoolExecutor(1, multiprocessing.get_context("spawn" if options.child == "converter" else "fork"))

    for step in range(done + 1, 30):
        model(torch.ones(16)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        if options.resume:
            continue

        state = copy.deepcopy({"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step})
        if options.child == "exporter":
            del state["optimizer"]

        if step % 10 == 0:
            torch.save(state, f"step-{step}.pt")
        elif step == 27:
            os.kill(os.getpid(), signal.SIGKILL)

        match options.child, step:
            case "evaluator", 12:
                evaluator = fork.Process(target=evaluate, args=(state, is_evaluated))
                evaluator.start()
            case "evaluator", 23:
                is_evaluated.set()
                evaluator.join()
            case "exporter", 12:
                old_state = state
            case "exporter", 23:
                pool.submit(export, old_state).result()
            case "converter", 23:
                pool.submit(convert).result()


if __name__ == "__main__":
    main()
