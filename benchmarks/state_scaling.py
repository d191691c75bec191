"""Shows how saving and restoring grow with the size of the state and the number of tensors.

    python -m benchmarks.state_scaling [--only size|tensors]

There is one rank, in a new process for each row. A snapshot includes its capture and its digests, and
is measured once its memory is allocated. Memory is the peak beyond the state itself, as a multiple of the state.
"""

import argparse
import multiprocessing
import os
import resource
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

import psutil
import torch

from zrun.core.host.syscalls import anonymous_file
from zrun.core.ipc.snapshots import SNAPSHOT_SLOTS, file_name
from zrun.state.checkpointer import Checkpointer
from zrun.state.components.progress import Progress
from zrun.state.components.train_state import TrainState
from zrun.state.snapshot.files import find_local_files
from zrun.state.snapshot.save import Snapshots
from zrun.state.snapshot.slot import CopyOrigin
from zrun.watch.native import crc32

ROWS = {
    "size": [(0.15, 300), (1.5, 300), (4.0, 300)],
    "tensors": [(0.15, 300), (0.15, 3000), (0.15, 30_000)],
}


def timed(act: Callable[[], Any]) -> tuple[float, Any]:
    started = time.perf_counter()
    result = act()
    return time.perf_counter() - started, result


def one_rank(gigabytes: float, tensors: int) -> str:
    torch.set_num_threads(1)
    crc32.install()  # as in a rank
    for kind in SNAPSHOT_SLOTS:
        anonymous_file(file_name(0, kind))
    os.environ["ZRUN_MEMORY"] = f"/proc/{os.getpid()}/fd"
    idle = psutil.Process().memory_info().rss
    layers = [torch.nn.ParameterList([torch.ones(int(gigabytes * 1e9 / 4 / tensors))]) for _ in range(tensors)]
    parts = TrainState(torch.nn.Sequential(*layers))
    with tempfile.TemporaryDirectory() as folder:
        saver = Checkpointer(Path(folder), job="j", name="j", attempt=1, rank=0, world_size=1, seed=0, warn=print)
        saver.claim(0)
        snapshots = Snapshots(find_local_files(), CopyOrigin("j", 1, 0, 1, {"seed": 0}), 1, 0)

        def snapshot(step: int) -> Any:
            snapshots.confirm()
            state = saver.capture(parts, Progress(step))
            snapshots.take(state)
            snapshots.wait()
            return state

        def write(state: Any) -> None:
            saver.request(parts, state.progress, {}, state, snapshots.lend_to_checkpoint(state.progress.step, bool))
            saver.wait_for_result()

        snapshot_s, state = [timed(lambda step=step: snapshot(step)) for step in (1, 2, 3)][-1]
        save_s, _ = timed(lambda: write(state))
        memory_s, from_memory = timed(lambda: saver.restore(parts, "auto", {}))
        del os.environ["ZRUN_MEMORY"]
        extra = (resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 - idle) / (gigabytes * 1e9) - 1
        disk_s, from_disk = timed(lambda: saver.restore(parts, "auto", {}))
    assert (from_memory.tier, from_disk.tier, from_disk.progress.step) == ("memory", "disk", 3)
    return (
        f"{gigabytes:4g} GB, {tensors:5} tensors: snapshot {snapshot_s:.2f} s, save {save_s:.2f} s, "
        f"restore from memory {memory_s:.2f} s, from disk {disk_s:.2f} s; memory {extra:.2f} x"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", choices=list(ROWS))
    only = parser.parse_args().only
    work = {name: [(one_rank, *row) for row in rows] for name, rows in ROWS.items()}
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn"), max_tasks_per_child=1) as pool:
        for name in [only] if only else work:
            for task in work[name]:
                print(pool.submit(*task).result(), flush=True)


if __name__ == "__main__":
    main()
