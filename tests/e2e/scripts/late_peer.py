"""Rank 1 raises. Rank 0 raises only at its exit, and leaves a file each to an exit handler and Python's teardown."""

import atexit
import lzma
import time
from pathlib import Path

import torch.distributed as dist


def write_summary():
    time.sleep(0.5)
    Path("summary").write_text("written")


dist.init_process_group("gloo")
if dist.get_rank() == 1:
    dist.barrier()
    raise ValueError("the fault")

atexit.register(write_summary)
log = lzma.LZMAFile("log.xz", "wb")  # noqa: SIM115
log.write(b"all of it")
dist.barrier()
dist.barrier()
