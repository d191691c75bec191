"""One process of the node check: `python node_check.py HOST PORT RANK WORLD GPU LIMIT_S`, with GPU -1 for the CPU.

It prints each stage as it enters it, so that the agent can tell where it failed or hung. It imports nothing from zrun.
The bandwidth is measured after the last stage, so that a failure to measure it does not fail the check.
"""

import runpy
import signal
import sys
from datetime import timedelta
from pathlib import Path
from typing import Final

_MATRIX_SIZE: Final = 512
_ELEMENTS: Final = 4 << 20


def _enter(stage: str) -> None:
    print(f"\nzrun-check {stage}", flush=True)


def main(host: str, port: int, rank: int, world: int, gpu: int, limit_s: int) -> None:
    signal.alarm(limit_s)  # ends this process even if the agent has died
    import torch
    import torch.distributed as dist

    torch.set_num_threads(1)
    on_gpu = gpu >= 0 and dist.is_nccl_available()
    device = torch.device("cuda", gpu) if on_gpu else torch.device("cpu")

    _enter("compute")
    if on_gpu:
        torch.cuda.set_device(device)
    # Products of small integers are exact in any summation order, even with TF32.
    left, right = torch.randint(-4, 5, (2, _MATRIX_SIZE, _MATRIX_SIZE))
    product = left.float().to(device) @ right.float().to(device)
    if not torch.equal(product.cpu().double(), left.double() @ right.double()):
        sys.exit(f"a matrix product on {device} was wrong")

    _enter("all-reduce")
    timeout = timedelta(seconds=limit_s)
    store = dist.TCPStore(host, port, world, is_master=rank == 0, timeout=timeout)  # type: ignore[attr-defined]
    dist.init_process_group("nccl" if on_gpu else "gloo", store=store, rank=rank, world_size=world, timeout=timeout)
    values = torch.full((_ELEMENTS,), rank + 1.0, device=device)
    dist.all_reduce(values)
    # The ranks have contributed 1, 2, ..., world.
    if not bool((values == world * (world + 1) // 2).all()):
        sys.exit(f"the sum on {device} was wrong")
    dist.barrier()
    _enter("done")

    timing = runpy.run_path(str(Path(__file__).with_name("collective_timing.py")))
    print(f"\nzrun-bandwidth {timing['measure_bandwidth'](device):.0f}", flush=True)
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main(sys.argv[1], *map(int, sys.argv[2:]))
