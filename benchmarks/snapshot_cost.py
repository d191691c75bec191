"""Compares a later snapshot with a bare copy of the same tensors, on one rank and one thread.

    python -m benchmarks.snapshot_cost [--pairs 15] [--gigabytes 1.5] [--tensors 3000] [--native] [--cpu-time]

The state is a model with AdamW, so each layer has four tensors: its weight, two moments and a step count. Both sides
copy into memory that they have used before. Training waits for the *pause*, in which zrun lists and copies the state.
A thread then computes the checksums and seals the snapshot.

The first snapshot is measured once, with the time that a thread needs to allocate its slot.
"""

import argparse
import os
import tempfile
import time
from pathlib import Path
from typing import Final

import torch
from benchmarks import pairs

from zrun.core.host.syscalls import anonymous_file
from zrun.core.ipc.snapshots import SNAPSHOT_SLOTS
from zrun.state.checkpointer import Checkpointer
from zrun.state.components.progress import Progress
from zrun.state.components.train_state import TrainState
from zrun.state.memory.measurements import SlotState
from zrun.state.memory.preparation import SlotPreparation
from zrun.state.snapshot.save import Snapshots
from zrun.state.snapshot.slot import CopyOrigin
from zrun.watch.native import crc32

SIDES: Final = ("snapshot", "bare copy")


def build_state(gigabytes: float, tensors: int) -> TrainState:
    layers = tensors // 4
    elements = int(gigabytes * 1e9 / (3 * layers * torch.float32.itemsize))
    model = torch.nn.Sequential(*(torch.nn.Linear(elements, 1, bias=False) for _ in range(layers)))
    optimizer = torch.optim.AdamW(model.parameters())
    for parameter in model.parameters():
        parameter.grad = parameter.detach()
    optimizer.step()
    optimizer.zero_grad()
    return TrainState(model, optimizer)


class Copier:
    """Copies one state in both ways."""

    def __init__(self, state: TrainState, folder: Path, *, cpu_time: bool) -> None:
        self._state = state
        self._pause_clock = time.thread_time if cpu_time else time.perf_counter
        self._total_clock = time.process_time if cpu_time else time.perf_counter
        self._bare_pairs = [(shard.local.clone(), shard.local) for shard in state.flatten()[0]]

        slots = [f"/proc/{os.getpid()}/fd/{anonymous_file(name)}" for name in SNAPSHOT_SLOTS]
        self._snapshots = Snapshots({0: slots}, CopyOrigin("j", 1, 0, 1, {"seed": 0}), threads=1, resumed=0)
        self._saver = Checkpointer(folder, job="j", name="j", attempt=1, rank=0, world_size=1, seed=0, warn=print)

    def measure_first(self) -> tuple[float, float]:
        """Return the seconds of the first snapshot's two pauses, and of the allocation between them."""
        preparation = SlotPreparation(1, print)
        began = self._pause_clock()
        slot = self._snapshots.prepare(self._saver.capture(self._state, Progress(0)), ())
        allocation_began = self._total_clock()
        preparation.start(slot)
        preparation.wait_briefly()
        pause_s = self._pause_clock() - began

        while preparation.state is not SlotState.READY:
            preparation.wait_briefly()
        allocation_s = self._total_clock() - allocation_began

        began = self._pause_clock()
        self._snapshots.take(self._saver.capture(self._state, Progress(0)))
        pause_s += self._pause_clock() - began
        self._snapshots.wait()
        return pause_s, allocation_s

    def measure(self, side: str, step: int) -> tuple[float, float]:
        """Return the seconds of the pause, and of all the work."""
        total_began = self._total_clock()
        pause_began = self._pause_clock()
        if side == "snapshot":
            self._snapshots.confirm()
            self._snapshots.take(self._saver.capture(self._state, Progress(step)))
        else:
            for target, source in self._bare_pairs:
                target.copy_(source)
        pause_s = self._pause_clock() - pause_began

        self._snapshots.wait()
        assert self._snapshots.pending.sealed, self._snapshots.pending.error
        return pause_s, self._total_clock() - total_began


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    pairs.add_pairs_option(parser, default=15)
    parser.add_argument("--gigabytes", type=float, default=1.5)
    parser.add_argument("--tensors", type=int, default=3000)
    parser.add_argument("--native", action="store_true", help="use the optional native library")
    parser.add_argument("--cpu-time", action="store_true", help="count CPU time, which depends less on other load")
    options = parser.parse_args()
    if options.native:
        if crc32.load() is None:
            parser.error("build the library first, on x86-64: python -m zrun.watch.native.extension")
        crc32.install()

    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as folder:
        copier = Copier(build_state(options.gigabytes, options.tensors), Path(folder), cpu_time=options.cpu_time)
        first_pause_s, allocation_s = copier.measure_first()
        pairs.alternate(len(SNAPSHOT_SLOTS), SIDES, copier.measure)  # allocates the other slot
        snapshots, copies = pairs.alternate(options.pairs, SIDES, copier.measure)

    print(f"the first snapshot: pauses of {first_pause_s:.2f} s, and {allocation_s:.2f} s to allocate on a thread")
    pairs.print_heading(options.pairs, SIDES)
    for index, name in enumerate(("the pause, s", "with the checksums, s")):
        pairs.print_row(name, [times[index] for times in snapshots], [times[index] for times in copies])


if __name__ == "__main__":
    main()
