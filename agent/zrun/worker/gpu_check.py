"""The script of `zrun doctor --gpu`: `gpu_check.py MODE FOLDER [ARG...]`. Ranks write what they saw to FOLDER.

    describe    Lists the GPUs, in one process.
    plain       Trains an unedited DDP model. It imports nothing from zrun, so it also runs under torchrun.
    pin         The same. Then rank 0 copies a large tensor to pinned memory, and forks as a DataLoader does.
    exit        Times the kill of a process that has pinned ARG bytes, and of one that has pinned none.
    session     The same training under `Session`. In each attempt, the last rank suffers the next fault in ARG.

Without a GPU it trains on the CPU, which lets the tests check its arithmetic.
"""

import ctypes
import hashlib
import json
import mmap
import multiprocessing
import os
import signal
import statistics
import sys
import time
from collections.abc import Callable, Iterable
from itertools import pairwise
from pathlib import Path
from typing import Any, Final

import torch
import torch.distributed as dist

STEPS: Final = 200
_FAULT_STEPS: Final = (70, 140)
_STEPS_PER_BLOCK: Final = 22
"""The steps per timed block. The blocks' median ignores the warm-up, but not what zrun does every few steps."""
_HANG_CYCLES: Final = 300 * 10**9
"""Two to four minutes, so that the GPU comes back by itself if nothing ends the rank."""
_PIN_BYTES: Final = 5 << 29
"""2.5 GiB, so that the check finds the Linux kernels that refuse to pin more than 2 GiB at once."""
_PIECE_BYTES: Final = 1 << 30
_HOLD_S: Final = 60.0
"""A process that waits for its kill ends by itself after this long."""


class CheckTraining:
    """A small DDP model whose data depends only on the step and the rank."""

    def __init__(self) -> None:
        on_gpu = torch.cuda.is_available()
        self.device = torch.device("cuda", dist.get_node_local_rank()) if on_gpu else torch.device("cpu")
        self._shape = (4096, 1024) if on_gpu else (16, 32)
        if on_gpu:
            torch.cuda.set_device(self.device)
        dist.init_process_group("nccl" if on_gpu else "gloo", device_id=self.device if on_gpu else None)
        self.rank = dist.get_rank()
        width = self._shape[1]

        torch.default_generator.manual_seed(0)
        layers = [layer for _ in range(8) for layer in (torch.nn.Linear(width, width), torch.nn.Tanh())]
        self.model = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(*layers).to(self.device))
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=1e-3)
        self._generator = torch.Generator(self.device)

    def run(self, steps: Iterable[int], before_step: Callable[[int], None] = lambda _: None) -> dict[str, Any]:
        """Train. Return a hash of the weights, the time per step, and the GPUs on which this rank has a context."""
        times = []
        for step in steps:
            before_step(step)
            self._generator.manual_seed(step * dist.get_world_size() + self.rank)
            inputs = torch.randn(self._shape, generator=self._generator, device=self.device)
            loss = (self.model(inputs) - inputs).square().mean()
            loss.backward()
            self.optimizer.step()
            self.optimizer.zero_grad()
            loss.item()  # waits for the GPU, so that the time includes its work
            times.append(time.perf_counter())

        block_boundaries = times[::_STEPS_PER_BLOCK]
        step_times = [(end - begin) / _STEPS_PER_BLOCK for begin, end in pairwise(block_boundaries)]
        weights = torch.cat([parameter.detach().cpu().flatten() for parameter in self.model.parameters()])
        weight_bytes = bytearray(weights.nbytes)
        torch.frombuffer(weight_bytes, dtype=weights.dtype).copy_(weights)
        has_context = getattr(torch._C, "_cuda_hasPrimaryContext", None)  # noqa: SLF001 - no public name
        return {
            "weights": hashlib.sha256(weight_bytes).hexdigest(),
            "step_s": statistics.median(step_times) if step_times else 0.0,
            "contexts": [gpu for gpu in range(torch.cuda.device_count()) if has_context and has_context(gpu)],
        }

    def inject(self, fault: str) -> None:
        """Kill this rank, or for any other fault, make its GPU hang."""
        if fault == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        torch.cuda._sleep(_HANG_CYCLES)  # type: ignore[no-untyped-call]  # noqa: SLF001 - no public name


def _train_in_session(training: CheckTraining, faults: list[str]) -> dict[str, Any]:
    from zrun.core import env
    from zrun.core.hooks.patches import is_on
    from zrun.state.tensors.side_copy import SideCopy
    from zrun.worker import Session

    attempt = int(env.get(env.ATTEMPT))
    schedule = list(zip(_FAULT_STEPS, faults, strict=False))
    fault_by_step = dict(schedule[attempt - 1 : attempt])  # empty once every fault has had its attempt

    def before_step(step: int) -> None:
        if step in fault_by_step and training.rank == dist.get_world_size() - 1:
            training.inject(fault_by_step[step])

    with Session(model=training.model, optimizer=training.optimizer) as run:
        observations = training.run(run.steps(total=STEPS), before_step)
    # "overlapped" counts the snapshot copies that ran alongside the training and then matched their checksums.
    return observations | {"overlapped": SideCopy.verified if is_on("snapshot-overlap") else 0}


def _pin_and_fork(device: torch.device) -> dict[str, Any]:
    """Copy a tensor as a save does, and see how much more private memory a forked child then starts with."""
    from zrun.core.host.memory import free_memory
    from zrun.state.tensors.staging import StagingBuffers
    from zrun.watch.objects.shards import Replication, make_shard

    size = min(_PIN_BYTES, free_memory() // 4, torch.cuda.mem_get_info(device)[0] // 2)
    shard = make_shard("check", torch.empty(size, dtype=torch.uint8, device=device), Replication.OWN)
    before = _private_bytes_of_a_child()

    buffers = StagingBuffers(unpinned_copies=0)  # pins its memory for the very first copy
    started = time.perf_counter()
    copy = buffers.copy({0: shard})[0]
    seconds = time.perf_counter() - started
    # `is_pinned` asks about the start of the storage, so the last byte gets a storage of its own.
    last = torch.frombuffer((ctypes.c_uint8 * 1).from_address(copy.data_ptr() + size - 1), dtype=torch.uint8)
    pinned = copy.is_pinned() and last.is_pinned()
    return {"bytes": size, "seconds": seconds, "pinned": pinned, "child_bytes": _private_bytes_of_a_child() - before}


def _private_bytes_of_a_child() -> int:
    """Fork, and return the child's private memory. The child only waits until the pipe is closed."""
    readable, writable = os.pipe()
    if not (child := os.fork()):
        os.close(writable)
        os.read(readable, 1)
        os._exit(0)
    try:
        lines = Path(f"/proc/{child}/smaps").read_text(errors="replace").splitlines()
        return sum(int(line.split()[1]) << 10 for line in lines if line.startswith("Private_Dirty:"))
    finally:
        os.close(writable)
        os.close(readable)
        os.waitpid(child, 0)


def _time_kill(size: int) -> float:
    """Return how long a killed child needs to exit, if it has pinned `size` bytes that outlive it, as snapshots do."""
    pieces = [mmap.mmap(-1, min(_PIECE_BYTES, size - start)) for start in range(0, size, _PIECE_BYTES)]
    context = multiprocessing.get_context("fork")
    is_ready = context.Event()

    def hold() -> None:
        torch.empty(1, device="cuda")
        for piece in pieces:
            data = torch.frombuffer(piece, dtype=torch.uint8).fill_(1)
            runtime = torch.cuda.cudart()  # type: ignore[no-untyped-call]
            torch.cuda.check_error(int(runtime.cudaHostRegister(data.data_ptr(), data.nbytes, 0)))
        is_ready.set()
        time.sleep(_HOLD_S)

    child = context.Process(target=hold, daemon=True)
    child.start()
    while not is_ready.wait(0.1):
        if not child.is_alive():
            sys.exit("the process has ended before its kill")
    killed_at = time.perf_counter()
    child.kill()
    child.join()
    return time.perf_counter() - killed_at


def main(mode: str, folder: Path, arguments: list[str]) -> None:
    if mode == "exit":
        size = int(arguments[0])
        unpinned_s = min(_time_kill(0) for _ in range(2))
        pinned_s = min(_time_kill(size) for _ in range(2))
        (folder / "pinning.json").write_text(json.dumps({"unpinned_exit_s": unpinned_s, "exit_s": pinned_s}))
        return
    if mode == "describe":
        usable = torch.cuda.is_available() and dist.is_nccl_available()
        names = [torch.cuda.get_device_name(gpu) for gpu in range(torch.cuda.device_count() if usable else 0)]
        (folder / "gpus.json").write_text(json.dumps(names))
        return

    training = CheckTraining()
    observations = _train_in_session(training, arguments) if mode == "session" else training.run(range(1, STEPS + 1))
    (folder / f"rank-{training.rank}.json").write_text(json.dumps(observations))
    dist.destroy_process_group()
    if mode == "pin" and training.rank == 0 and training.device.type == "cuda":
        (folder / "pinning.json").write_text(json.dumps(_pin_and_fork(training.device)))


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]), sys.argv[3:])
