"""Reads from a loader of each start method at every step, after checking that it can end processes as without zrun."""

import itertools
import multiprocessing
import os
import re
import signal
import subprocess
import time
from pathlib import Path

import torch
from torch.utils.data import DataLoader


class Samples:
    """Each read needs a Manager, and each batch needs torch's shared memory manager."""

    def __init__(self, table):
        self.table = table

    def __len__(self):
        return 3

    def __getitem__(self, index):
        return torch.full((4,), self.table["value"])


def use_file_system(_worker):
    torch.multiprocessing.set_sharing_strategy("file_system")


def end_children_and_hang(_worker):
    program = subprocess.Popen(["sleep", "600"])
    program.terminate()
    if (child := os.fork()) == 0:
        time.sleep(600)
    os.kill(child, signal.SIGTERM)
    program.wait()
    os.waitpid(child, 0)
    Path(f"ready-{os.getpid()}").touch()
    re.match(r"(a+)+b", "a" * 100)  # runs for ever, and holds the GIL


def handle_sigterm(_worker):
    def note_and_exit(*_):
        Path("handled").touch()
        os._exit(0)

    signal.signal(signal.SIGTERM, note_and_exit)
    Path(f"ready-{os.getpid()}").touch()
    time.sleep(600)


def end_worker(method, set_up):
    batches = iter(DataLoader([0], num_workers=1, multiprocessing_context=method, worker_init_fn=set_up))
    (worker,) = batches._workers
    while not Path(f"ready-{worker.pid}").exists():
        time.sleep(0.05)
    worker.terminate()
    worker.join()
    return worker.exitcode


def check_ends():
    assert end_worker("fork", end_children_and_hang) == 0
    assert end_worker("forkserver", end_children_and_hang) == -signal.SIGTERM
    assert end_worker("fork", handle_sigterm) == 0
    assert Path("handled").exists()

    other = multiprocessing.get_context("forkserver").Process(target=time.sleep, args=(600,))
    other.start()
    other.terminate()
    other.join()
    assert other.exitcode == -signal.SIGTERM


def main():
    from zrun.worker import Session

    use_file_system(None)
    torch.zeros(1).share_memory_()
    streams = []
    for method, persistent in (("fork", False), ("fork", True), ("spawn", True), ("forkserver", True)):
        samples = Samples(multiprocessing.get_context(method).Manager().dict(value=1.0))
        options = {"multiprocessing_context": method, "persistent_workers": persistent}
        loader = DataLoader(samples, num_workers=1, prefetch_factor=1, worker_init_fn=use_file_system, **options)
        streams.append(itertools.chain.from_iterable(itertools.repeat(loader)))

    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    with Session(model=model, optimizer=optimizer) as run:
        for _ in run.steps(total=100_000):
            for stream in streams * 3:
                model(next(stream)).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
            time.sleep(0.2)


if __name__ == "__main__":
    multiprocessing.set_forkserver_preload(["torch"])
    check_ends()
    if "ONLY_ENDS" not in os.environ:
        main()
