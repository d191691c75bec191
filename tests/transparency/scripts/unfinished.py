"""Leaves its files to Python: an unclosed archive, and a thread that writes for longer than the exit timeout."""

import lzma
import os
import sys
import threading
import time
from pathlib import Path


def write_slowly():
    with Path("weights").open("wb", buffering=0) as file:
        for _ in range(60):
            file.write(bytes(4096))
            time.sleep(0.1)


log = lzma.LZMAFile(f"log-{os.environ['RANK']}.xz", "wb")  # noqa: SIM115
log.write(b"all of it")
if sys.argv[1] == "fail":
    raise ValueError("bad batch")
threading.Thread(target=write_slowly).start()
