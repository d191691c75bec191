"""Ranks that share something through a file before their process group. Its writer always comes last.

    set_up.py KIND [BACKEND]

FAULTS lists what happens at step 5 of successive trainings: `kill` or `preemption`. Each rank saves its weights in the
folder that it takes for the output folder.
"""

import os
import shutil
import signal
import socket
import sys
import tempfile
import time
from pathlib import Path

import torch
import torch.distributed as dist

KIND = sys.argv[1]
BACKEND = sys.argv[2] if sys.argv[2:] else "gloo"
RANK = int(os.environ["RANK"])
SIZE = int(os.environ["WORLD_SIZE"])
START = os.environ["TORCHELASTIC_RESTART_COUNT"]
NODE = os.environ["GROUP_RANK"]
IS_WRITER = os.environ["LOCAL_RANK" if KIND == "node-folder" else "RANK"] == "0"
FILE = Path(f"published-{NODE}" if KIND == "node-folder" else "published")
ROOT = Path(os.environ["SIDE_ROOT"])


def read():
    while not (FILE.exists() and (text := FILE.read_text())):
        time.sleep(0.05)
    return text


def share(make):
    """The writer publishes a value, and the others read it."""
    if IS_WRITER:
        FILE.write_text(make())
    return read()


def new_folder():
    for earlier in Path().glob(f"out-{NODE}-*"):
        shutil.rmtree(earlier)
    return Path(tempfile.mkdtemp(prefix=f"out-{NODE}-", dir=".")).name


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return str(probe.getsockname()[1])


if KIND == "dataset":
    import datasets

    datasets.disable_progress_bars()

(ROOT / f"ready-{START}-{RANK}").touch()
if IS_WRITER:
    while len(list(ROOT.glob(f"ready-{START}-*"))) < SIZE:
        time.sleep(0.05)
    while os.environ.get("LAZY_GROUP") and START == "1" and not (ROOT / "group-1-1").exists():
        time.sleep(0.05)  # in the first restart, rank 1 has its group before rank 0 does anything
    time.sleep(2 + 2 * int(NODE))

folder = "out"
options = {}
if KIND in ("folder", "node-folder"):
    folder = share(new_folder)
elif KIND == "read-after-group" and RANK == 0:
    share(new_folder)
elif KIND == "port":
    options["store"] = dist.TCPStore("127.0.0.1", int(share(free_port)), SIZE, is_master=RANK == 0)
elif KIND == "server":  # an old port raises at once
    server = socket.create_server(("127.0.0.1", 0))
    socket.create_connection(("127.0.0.1", int(share(lambda: str(server.getsockname()[1]))))).close()
elif KIND == "equal":
    folder = share(lambda: "out")
elif KIND == "polled":
    while share(lambda: f"start {START}") != f"start {START}":
        time.sleep(0.3)
elif KIND == "after-group" and FILE.exists():
    read()
elif KIND == "dataset":  # the first rank to come fills the cache under a lock, and later reads it under that lock
    datasets.load_dataset("json", data_files="rows.jsonl", cache_dir=f"{ROOT}/cache")

device = "cpu"
if BACKEND == "nccl":
    device = f"cuda:{RANK}"
    torch.cuda.set_device(device)
if not options:  # torchrun's store keeps the keys of an earlier start
    store = dist.TCPStore(os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]))
    options["store"] = dist.PrefixStore(f"start-{START}", store)
dist.init_process_group(BACKEND, rank=RANK, world_size=SIZE, **options)
if KIND == "read-after-group":
    folder = read()
(ROOT / f"group-{START}-{RANK}").touch()
if KIND == "after-group" and RANK == 0:
    FILE.write_text(f"start {START}")

faults = os.environ.get("FAULTS", "").split(",")
torch.manual_seed(0)
model = torch.nn.Linear(4, 1).to(device)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for step in range(1, 11):
    model(torch.full((4,), RANK + step / 10).to(device)).square().sum().backward()
    for parameter in model.parameters():
        dist.all_reduce(parameter.grad)
        parameter.grad /= 20
    optimizer.step()
    optimizer.zero_grad()
    past_faults = len(list(ROOT.glob("fault-*")))
    if step == 5 and RANK == SIZE - 1 and any(faults[past_faults:]):
        (ROOT / f"fault-{past_faults}").touch()
        if faults[past_faults] == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        os.kill(int((ROOT / "launcher").read_text()), signal.SIGTERM)
        time.sleep(600)

Path(folder).mkdir(exist_ok=True)
torch.save(model.cpu().state_dict(), f"{folder}/weights-{RANK}.pt")
dist.destroy_process_group()
os._exit(0)  # a thread of gloo can abort an interpreter that is shutting down, and torchrun would then restart
