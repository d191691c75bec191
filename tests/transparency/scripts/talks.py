"""Prints to both streams. With `fail`, local rank 0 then fails; with `wait`, it prints again once a file exists."""

import os
import sys
import time
from pathlib import Path

rank = os.environ["RANK"]
os.write(1, f"loss of {rank}\nbar 1\rbar 2\r\nnot UTF-8: ".encode() + b"\xff\n")
os.write(2, f"warning of {rank}\n".encode())
if "wait" in sys.argv:
    while not Path("../go").exists():
        time.sleep(0.01)
    for _ in range(2000):
        print("x" * 999)
        print("y" * 999, file=sys.stderr)
    Path(f"finished-{rank}").write_text(os.environ["TORCHELASTIC_RESTART_COUNT"])
if "fail" in sys.argv:
    raise ValueError("bad batch")
