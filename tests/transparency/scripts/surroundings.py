"""Records what a script can see of its process, and ends in the ways that leave work to the interpreter."""

import probe

# isort: split
import atexit
import json
import os
import signal
import sys
import threading
from pathlib import Path

import torch

RANK, RESTARTS = os.environ["RANK"], os.environ["TORCHELASTIC_RESTART_COUNT"]
probe.record()

torch.manual_seed(0)
torch.distributed.init_process_group("gloo")
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)


def step():
    model(torch.ones(2)).sum().backward()
    optimizer.step()


class ClosedByFinalizer:
    def __init__(self):
        self.file = Path(f"finalized-{RANK}").open("w")  # noqa: SIM115

    def __del__(self):
        self.file.write("footer")
        self.file.close()


def write_after_the_script():
    threading.main_thread().join()
    Path(f"thread-{RANK}").write_text("joined")


if RANK == "0":
    sys.stdout.reconfigure(encoding="utf-8")
    print(json.dumps({"event": "eval", "accuracy": 0.93}))
    print("one line", end="")
    step()
    print(" across a step")
    print("ä bar\r50%\r100%\r\n\x1b[31mred\x1b[0m", file=sys.stderr)
    os.system("echo from a child > /dev/stderr")
    os.write(1, bytes(range(256)) * 8192 + b"\x1ez;1")
    step()
    line = os.read(0, 6)  # unbuffered, so that a restart reads the next line
    with Path("../stdin-read").open("ab") as file:
        file.write(line)
    os.write(1, b"no newline\x1e")
torch.distributed.barrier()
if Path("../will-crash").exists() and RESTARTS == "0":
    while not Path("../crash").exists():
        step()
        threading.Event().wait(0.05)
    os._exit(7) if RANK == "1" else signal.pause()

writer = ClosedByFinalizer()
unflushed = Path(f"unflushed-{RANK}").open("wb")  # noqa: SIM115
unflushed.write(b"buffered")
atexit.register(Path(f"atexit-{RANK}").write_text, "ran")
threading.Thread(target=write_after_the_script).start()
torch.distributed.destroy_process_group()
