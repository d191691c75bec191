"""Rank 1 is killed. Rank 0 handles the launcher's SIGTERM, raises, and leaves its archive to Python's teardown."""

import lzma
import os
import signal
import sys
import threading

import torch.distributed as dist

terminated = threading.Event()
signal.signal(signal.SIGTERM, lambda *_: terminated.set())

dist.init_process_group("gloo")
log = lzma.LZMAFile(f"log-{dist.get_rank()}.xz", "wb")  # noqa: SIM115
log.write(b"all of it")
dist.barrier()
if dist.get_rank() == 1:
    os.kill(os.getpid(), signal.SIGKILL)
try:
    dist.barrier()
finally:
    # torchrun's signal must come while there is a handler. zrun sends none.
    if "ZRUN_MARK" not in os.environ:
        terminated.wait()
    if sys.argv[1] == "removed":
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
