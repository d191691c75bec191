"""Rank 1 is killed. Rank 0 handles the launcher's SIGTERM, raises, and leaves its archive to Python's teardown."""

import atexit
import gzip
import os
import signal
import threading

import torch.distributed as dist

terminated = threading.Event()
signal.signal(signal.SIGTERM, lambda *_: terminated.set())
# The teardown removes the handler, so torchrun's signal must come before it. zrun sends none.
if "ZRUN_MARK" not in os.environ:
    atexit.register(terminated.wait)

dist.init_process_group("gloo")
log = gzip.GzipFile(f"log-{dist.get_rank()}.gz", "wb", mtime=0)
log.write(b"all of it")
dist.barrier()
if dist.get_rank() == 1:
    os.kill(os.getpid(), signal.SIGKILL)
dist.barrier()
