"""`per_task.py KIND`: scripts for srun with one task per rank. None of them uses zrun.

Each rank describes its process in `task-N`, and leaves `weights-N`. While the file `slow` exists, steps take long.
"""

import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import torch

RANK = int(os.environ["SLURM_PROCID"])
SIZE = int(os.environ["SLURM_NTASKS"])
STEPS = 100
VARIABLES = ("SLURM_LOCALID", "SLURMD_NODENAME", "CUDA_VISIBLE_DEVICES", "SCRATCH", "RANK", "LOCAL_RANK", "WORLD_SIZE")

with Path(f"starts-{RANK}").open("a") as starts:
    starts.write("start\n")
torch.manual_seed(0)
data = torch.randn(512, 4)
network = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Tanh(), torch.nn.Linear(8, 1))


def describe_process():
    facts = {name: os.environ.get(name) for name in VARIABLES} | {"cores": sorted(os.sched_getaffinity(0))}
    Path(f"task-{RANK}").write_text(json.dumps(facts))
    Path(f"task-pid-{RANK}").write_text(os.environ["SLURM_TASK_PID"])


def end_step(step):
    if RANK == 0:
        print(f"step {step}", flush=True)
    if Path("slow").exists():
        time.sleep(0.5)


def fit():
    import lightning

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.network = network

        def on_train_start(self):
            describe_process()

        def training_step(self, batch):
            return self.network(batch).square().mean()

        def on_train_batch_end(self, *_):
            end_step(self.global_step)

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters())

    nodes = int(os.environ["SLURM_NNODES"])
    trainer = lightning.Trainer(
        max_steps=STEPS, accelerator="cpu", num_nodes=nodes, devices=SIZE // nodes, enable_progress_bar=False
    )
    # A worker that imported this script would count as a start.
    trainer.fit(Model(), torch.utils.data.DataLoader(data, batch_size=1, num_workers=1, multiprocessing_context="fork"))


def loop():
    """At a warning, it saves, requeues its job, and waits for Slurm's SIGTERM."""
    warnings = []

    def handle(number, _frame):
        print(f"task {RANK} was warned", flush=True)
        warnings.append(number)

    signal.signal(signal.SIGUSR2, handle)
    torch.distributed.init_process_group("gloo", rank=RANK, world_size=SIZE)
    describe_process()
    saved = torch.load("last.pt") if Path("last.pt").exists() else {"step": 0, "network": network.state_dict()}
    network.load_state_dict(saved["network"])
    model = torch.nn.parallel.DistributedDataParallel(network)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)

    for step in range(saved["step"] + 1, STEPS + 1):
        optimizer.zero_grad()
        model(data[step * SIZE + RANK]).square().mean().backward()
        optimizer.step()
        end_step(step)

        warned_ranks = torch.tensor(int(bool(warnings)))
        torch.distributed.all_reduce(warned_ranks)
        if RANK == 0 and (warned_ranks == SIZE or step % 5 == 0):
            torch.save({"step": step, "network": network.state_dict()}, "last.pt")
        if warned_ranks == SIZE:
            if RANK == 0:
                subprocess.run(["scontrol", "requeue", os.environ["SLURM_JOB_ID"]], check=True)
            time.sleep(3600)
    torch.distributed.destroy_process_group()


def guarded():
    """Its set-up cannot run twice in one folder, nor in one process."""
    if RANK == 0:
        if Path("out").exists():
            raise RuntimeError("this experiment has been run")
        Path("out").mkdir()
        Path("out/config.json").write_text("{}")
        torch.save(network.state_dict(), "out/initial.pt")

    table = Path(f"table-{RANK}").open("a")  # noqa: SIM115 - its buffer stays unflushed
    table.write("start\n")

    cores = sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, [cores[RANK % len(cores)]])
    print(f"task {RANK} has {len(cores)} cores", flush=True)

    signal.signal(signal.SIGALRM, lambda *_: None)
    signal.setitimer(signal.ITIMER_REAL, 3, 3)
    loop()
    table.close()
    signal.setitimer(signal.ITIMER_REAL, 0)


def evaluate():
    """It takes no step, and does nothing if its results exist."""
    results = Path(f"results-{RANK}")
    if results.exists():
        sys.exit()
    results.touch()

    torch.distributed.init_process_group("gloo", rank=RANK, world_size=SIZE)
    print(f"task {RANK} evaluates", flush=True)
    results.write_text("done")
    torch.distributed.barrier()
    torch.distributed.destroy_process_group()


def alone():
    print(f"task {RANK} begins", flush=True)
    torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)


def sweep():
    """Each task trains a model of its own. Task 1 is killed once."""
    alone()
    path = Path(f"last-{RANK}.pt")
    saved = torch.load(path) if path.exists() else {"step": 0, "network": network.state_dict()}
    network.load_state_dict(saved["network"])
    optimizer = torch.optim.SGD(network.parameters(), lr=0.01)

    for step in range(saved["step"] + 1, STEPS + 1):
        optimizer.zero_grad()
        network(data[step]).square().mean().backward()
        optimizer.step()
        if step % 5 == 0:
            torch.save({"step": step, "network": network.state_dict()}, path)
        if (RANK, step, saved["step"]) == (1, 12, 0):
            os.kill(os.getpid(), signal.SIGKILL)


{"fit": fit, "loop": loop, "guarded": guarded, "evaluate": evaluate, "alone": alone, "sweep": sweep}[sys.argv[1]]()
Path(f"weights-{RANK}").write_text(str([parameter.tolist() for parameter in network.parameters()]))
