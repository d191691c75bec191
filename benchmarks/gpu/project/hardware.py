"""Measures the rates that limit a snapshot and a restore: of the GPU's link, of pinning, of memory and of the disk."""

import mmap
import os
import tempfile
import time
from collections.abc import Callable

import record
import torch

REPEATS = 3


def measure(name: str, size: int, action: Callable[[], object]) -> None:
    began_at = time.perf_counter()
    action()
    if torch.cuda.is_initialized():
        torch.cuda.synchronize()
    record.note("rate", name=name, bytes=size, seconds=time.perf_counter() - began_at)


def measure_link(host: torch.Tensor) -> None:
    size = host.nbytes
    runtime = torch.cuda.cudart()
    device = torch.empty_like(host, device="cuda")
    measure("to the host, pageable", size, lambda: host.copy_(device))
    measure("to the device, pageable", size, lambda: device.copy_(host))
    measure("pinning", size, lambda: torch.cuda.check_error(runtime.cudaHostRegister(host.data_ptr(), size, 0)))
    for _ in range(REPEATS):
        measure("to the host, pinned", size, lambda: host.copy_(device, non_blocking=True))
        measure("to the device, pinned", size, lambda: device.copy_(host, non_blocking=True))
    measure("unpinning", size, lambda: torch.cuda.check_error(runtime.cudaHostUnregister(host.data_ptr())))
    measure("allocating with pin_memory", size, lambda: torch.empty_like(host, pin_memory=True))


def measure_disk(data: memoryview) -> None:
    with tempfile.TemporaryFile(dir=".") as file:

        def write() -> None:
            file.write(data)
            file.flush()
            os.fsync(file.fileno())

        measure("writing to the disk", len(data), write)


def main() -> None:
    size = record.settings()["bytes"]
    has_gpu = record.settings()["device"] == "cuda"
    began_at = time.perf_counter()
    if has_gpu:
        torch.cuda.synchronize()
    record.note(
        "machine",
        context_s=time.perf_counter() - began_at,
        device=torch.cuda.get_device_name() if has_gpu else "no GPU",
        cores=len(os.sched_getaffinity(0)),
        torch=torch.__version__,
    )

    memory = mmap.mmap(-1, size, flags=mmap.MAP_SHARED)  # the same kind of memory as a snapshot's
    host = torch.frombuffer(memory, dtype=torch.uint8)
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    measure("allocating shared memory on one thread", size, lambda: host[:: mmap.PAGESIZE].fill_(1))
    torch.set_num_threads(threads)
    if has_gpu:
        measure_link(host)
    measure_disk(memoryview(memory)[: size // 2])
    record.note("done")


if __name__ == "__main__":
    main()
