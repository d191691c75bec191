"""A launch that zrun takes over gives its ranks what its own launcher would. The bare command is the reference."""

import subprocess

import pytest
from tests.support.e2e import takeover
from tests.support.servers import free_ports

from zrun.client.stored import read_verdict
from zrun.core.run_dir import RunFolder

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.cold, pytest.mark.timeout(600)]
folder = takeover.folder

REPORT = """
import json, os, torch
seen = [os.environ.get(name) for name in ("OMP_NUM_THREADS", "TORCH_NCCL_ASYNC_ERROR_HANDLING")]
if os.environ["LOCAL_RANK"] == "1":
    json.dump([*seen, torch.get_num_threads()], open(f"seen-{os.environ.get('ZRUN_ATTEMPT', 'bare')}", "w"))
    if os.environ.get("ZRUN_ATTEMPT") == "1":
        os.kill(os.getpid(), 9)
"""
ELASTIC = """
import sys
from torch.distributed.launcher import LaunchConfig, elastic_launch
config = LaunchConfig(1, 1, 2, rdzv_backend="c10d", rdzv_endpoint="localhost:0", run_id="x", max_restarts=0)
elastic_launch(config, sys.executable)("-u", "train.py")
"""
DEEPSPEED = "deepspeed --hostfile none --num_accelerators 2 --master_addr 127.0.0.1 --master_port {port} train.py"


@pytest.mark.extended
@pytest.mark.parametrize(
    ("options", "command"),
    [
        ("", DEEPSPEED),
        ("--set standby.enabled=false", DEEPSPEED),  # zrun's own torchrun starts the ranks
        ("", "python elastic.py"),
        ("", "torchrun --standalone --local-addr localhost --nproc-per-node 2 train.py"),
        ("", "accelerate launch --use_fsdp --num_processes 2 --num_cpu_threads_per_process 2 train.py"),
    ],
    ids=["deepspeed", "deepspeed-cold", "elastic", "torchrun", "accelerate"],
)
def test_each_attempt_has_the_threads_of_the_bare_launch(folder, options, command):
    folder.write("train.py", REPORT)
    folder.write("elastic.py", ELASTIC)
    folder.env = {name: value for name, value in folder.env.items() if not name.endswith("_NUM_THREADS")}
    folder.env["DS_ACCELERATOR"] = "cpu"
    words = command.format(port=free_ports(1)[0]).split()
    subprocess.run(words, cwd=folder.folder, env=folder.env, check=True)
    assert "taking over" in folder.ends(*options.split(), *words)
    assert folder.seen(1) == folder.seen(2) == folder.seen("bare")


NEWER_TORCHRUN = """
import dataclasses, sys
from torch.distributed import run

@dataclasses.dataclass
class LaunchConfig(run.LaunchConfig):
    used_option: int = 1
    unused_option: int = 1

def config_from_args(args, parse=run.config_from_args):
    config, *command = parse(args)
    return dataclasses.replace(config, used_option=args.used_option, log_line_prefix_template=args.prefix), *command

parser = run.get_args_parser()
parser.add_argument("--used-option", type=int)
parser.add_argument("--prefix")
run.LaunchConfig, run.config_from_args = LaunchConfig, config_from_args
run.run(parser.parse_args())
"""


def test_an_unknown_option_is_named_and_its_launch_is_taken_over(folder):
    folder.write("bin/torchrun", f"#!/usr/bin/env python\n{NEWER_TORCHRUN}")
    folder.write("train.py", (folder.folder / "train.py").read_text() + "print('done')")
    words = ["--used-option", "5", "--prefix", "<${rank}>", "--tee", "3", "--nproc-per-node", "2", "train.py"]
    output = folder.ends("torchrun", *words)
    assert "rank 1 was killed by SIGKILL" in output
    assert "<1>done" in output
    (warning,) = [line for line in output.splitlines() if "zrun: warning" in line]
    assert "torchrun's used_option," in warning
    assert "unused_option" not in warning


def test_a_refused_launch_is_reported_once_and_runs_unwatched(folder):
    words = ["--standalone", "--local-addr", "localhost", "--virtual-local-rank", "stage.py", "one"]
    assert folder.ends("torchrun", *words).count("this launch is not watched") == 1
    assert folder.stages == ["one"]


def test_only_torchrun_reads_its_variables(folder):
    folder.write("elastic.py", ELASTIC)
    folder.write("run.sh", "PET_MODULE=1 python elastic.py")
    assert "rank 1 was killed by SIGKILL" in folder.ends("bash", "run.sh")


WORKERS = """
import multiprocessing, os, subprocess, sys, torch, torch.distributed as dist

def work(index, first, size, store):
    if size:
        dist.init_process_group("gloo", f"file://{os.path.abspath(store)}", rank=first + index, world_size=size)
        dist.barrier()
    print(store, file=open("stages", "a"), flush=True)

if __name__ == "__main__":
    rank, how = int(os.environ["RANK"]), sys.argv[1]
    own = (0, 2, f"store-{rank}")
    if how == "child":
        work(rank, 0, 2, sys.argv[2])
    elif how == "popen":
        variables = [os.environ | {"RANK": str(index), "WORLD_SIZE": "2"} for index in range(2)]
        for child in [subprocess.Popen([sys.executable, __file__, "child", own[2]], env=one) for one in variables]:
            child.wait()
    elif how in ("fork", "forkserver"):
        workers = [multiprocessing.get_context(how).Process(target=work, args=(index, *own)) for index in range(2)]
        [worker.start() for worker in workers], [worker.join() for worker in workers]
    else:
        place = {"spawn": own, "helpers": (0, 0, "none"), "shared": (2 * rank, 4, "store")}[how]
        torch.multiprocessing.start_processes(work, place, 2, start_method="spawn" if how == "spawn" else "fork")
"""


@pytest.mark.parametrize("how", ["spawn", "fork", "forkserver", "popen"])
def test_a_script_that_spawns_its_own_group_does_not_train_once_per_rank(folder, how):
    folder.write("workers.py", WORKERS)
    output = folder.ends("--nproc-per-node", "2", "workers.py", how, status=100)
    assert "cannot run once per rank" in output
    assert "not retried" in output
    assert "store-1" not in folder.stages


@pytest.mark.parametrize("how", ["helpers", "shared"])
def test_a_rank_may_start_helpers_or_its_part_of_one_group(folder, how):
    folder.write("workers.py", WORKERS)
    folder.ends("--nproc-per-node", "2", "workers.py", how)
    assert len(folder.stages) == 4


CALLBACKS = """
import lightning, torch
from lightning.pytorch.callbacks import BatchSizeFinder, EarlyStopping

def show(trainer):
    print(*(type(one).__name__ for one in trainer.callbacks), sep=",", file=open("stages", "a"))

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer, self.batch_size = torch.nn.Linear(8, 1), 2
    def training_step(self, x, _):
        show(self.trainer)
        self.log("loss", loss := self.layer(x).square().mean())
        return loss
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01)
    def train_dataloader(self):
        return torch.utils.data.DataLoader(torch.ones(256, 8), self.batch_size)

callbacks = [EarlyStopping("loss"), BatchSizeFinder(steps_per_trial=5, max_trials=2)]
trainer = lightning.Trainer(max_steps=3, accelerator="cpu", logger=False, callbacks=callbacks)
show(trainer)
trainer.fit(Model())
show(trainer)
"""


@pytest.mark.extended
def test_lightnings_callbacks_are_the_scripts_own(folder):
    folder.write("fit.py", CALLBACKS)
    subprocess.run(["python", "fit.py"], cwd=folder.folder, env=folder.env, check=True)
    bare = folder.take_stages()
    folder.ends("python", "fit.py")
    assert folder.stages == bare
    (run,) = folder.folder.glob("runs/*")
    (attempt,) = read_verdict(RunFolder(run))["attempts"]
    assert attempt["last_step"] - attempt["first_step"] == 2, "the tuner's trials are no part of the training"
