"""The workers of mp.spawn run as under `python`, get the rank's SIGTERM, and have their saves protected."""

import json
import signal
import subprocess
import sys
import time

import pytest
import torch
from tests.worker.stage import until

from zrun.core import env
from zrun.core.host.ports import free_port
from zrun.core.ipc.heartbeat import StopKind

pytestmark = pytest.mark.extended

VARIABLES = """
import json, os, sys, secrets, torch

def work(index):
    json.dump({**seen, "shadowed": secrets.OWN}, open(sys.argv[1], "w"))

if __name__ == "__main__":
    os.environ["RANK"] = "0"
    os.environ.setdefault("WORLD_SIZE", "2")
seen = dict(os.environ)
if __name__ == "__main__":
    torch.multiprocessing.spawn(work)
"""


@pytest.mark.cold
def test_a_worker_has_the_variables_and_modules_that_it_has_under_python(stage):
    stage.script("OWN = 'yes'", "secrets.py")
    stage.script(VARIABLES)
    plain = {name: value for name, value in stage.variables().items() if not env.is_reserved(name)}
    subprocess.run([sys.executable, "train.py", "python.json"], cwd=stage.folder, env=plain, check=True)
    stage.env |= {"TORCHELASTIC_RUN_ID": "x", "LOCAL_WORLD_SIZE": "1"}
    assert stage.launch("train.py", "zrun.json").wait() == 0, stage.story()
    ours, theirs = (json.loads((stage.folder / name).read_text()) for name in ("zrun.json", "python.json"))
    launchers = {*env.TORCHRUN, "shadowed"}
    assert {name: ours[name] for name in launchers & ours.keys()} == {"RANK": "0", "WORLD_SIZE": "2", "shadowed": "yes"}
    assert launchers & ours.keys() == launchers & theirs.keys()
    assert "not protected" not in stage.err()


STORES = """
import datetime, os, sys, torch, torch.distributed as dist

def work(rank, size, port, method):
    if port:
        os.environ.update(MASTER_ADDR="localhost", MASTER_PORT=port)
    dist.init_process_group("gloo", method, datetime.timedelta(seconds=20), size, rank)
    dist.all_reduce(total := torch.ones(1))
    print(int(total))
    dist.destroy_process_group()

zruns, own, other = os.environ["MASTER_PORT"], *sys.argv[1:]
for port, method in [(own, None), ("", f"tcp://127.0.0.1:{own}"), (zruns, None), (zruns, None), ("", None)]:
    torch.multiprocessing.start_processes(work, (2, port, method), nprocs=2, start_method="fork")
work(0, 1, other, None)
"""


def test_workers_and_ranks_connect_on_any_port_and_more_than_once(stage):
    stage.script(STORES)
    assert stage.launch("train.py", free_port(), free_port()).wait() == 0, stage.story()
    assert "".join(stage.out().split()) == "2" * 10 + "1"


HANDLER = """
import multiprocessing, pathlib, signal, sys, time, torch

def work(index):
    asked = []
    signal.signal(signal.SIGTERM, lambda *_: asked.append(1))
    batches = iter(torch.utils.data.DataLoader(range(100), num_workers=1))
    next(batches)
    pathlib.Path("training").touch()
    while not asked:
        time.sleep(0.01)
    print(len(list(batches)), "batches,", len(asked), "signal")

if sys.argv[1] == "torch":
    torch.multiprocessing.start_processes(work, start_method="fork")
else:
    (process := multiprocessing.get_context("fork").Process(target=work, args=(0,))).start()
    while process.is_alive():
        time.sleep(0.01)
"""


@pytest.mark.parametrize("starter", ["torch", "process"])
def test_a_stop_reaches_the_workers_once_and_spares_their_loaders(stage, starter):
    process = stage.start(stage.script(HANDLER), starter)
    until("the worker trains", (stage.folder / "training").exists)
    stage.heartbeat().write_order(StopKind.END, 1, 10**9, 0, time.time() + 60)
    process.send_signal(signal.SIGTERM)
    assert process.wait(60) == 128 + signal.SIGTERM
    assert stage.out() == "99 batches, 1 signal\n", stage.story()


TRAINING = """
import argparse, os, signal, torch

parser = argparse.ArgumentParser()
parser.add_argument("--method")
parser.add_argument("--{option}")
args = parser.parse_args()

def work(index):
    weight, done = torch.nn.Parameter(torch.zeros(4)), 0
    optimizer = torch.optim.SGD([weight], 1.0)
    if getattr(args, "resume", None):
        saved = torch.load(args.resume)
        weight.data, done = saved["weight"], saved["step"]
    for step in range(done + 1, 11):
        if (step, os.environ["ZRUN_ATTEMPT"]) == (7, "1"):
            os.kill(os.getpid(), signal.SIGKILL)
        weight.grad = torch.ones(4)
        optimizer.step()
        print(step)
        if step % 4 == 0:
            torch.save(dict(weight=weight.data, step=step, attempt=os.environ["ZRUN_ATTEMPT"]), "last.pt")

if __name__ == "__main__":
    torch.multiprocessing.start_processes(work, start_method=args.method)
"""


def restarted(make_stage, option, method):
    first = make_stage(1)
    first.script(TRAINING.format(option=option))
    assert first.run("train.py", "--method", method) == 1, first.story()
    assert first.notes("script-saved")[-1]["step"] == 4
    second = make_stage(1, attempt=2)
    assert second.run("train.py", "--method", method) == 0, second.story()
    assert "disabled" not in first.err() + second.err()
    return second


@pytest.mark.parametrize("method", [pytest.param("spawn", marks=[pytest.mark.cold, pytest.mark.long]), "fork"])
def test_a_restart_hands_the_workers_their_checkpoint(make_stage, method):
    second = restarted(make_stage, "resume", method)
    assert second.out().split() == [str(step) for step in range(5, 11)]
    assert second.notes("resume-risk") == []
    assert second.err().count("restarting with --resume") == 1


def test_a_restart_that_starts_over_overwrites_no_checkpoint(make_stage):
    second = restarted(make_stage, "unrelated", "fork")
    assert [risk["code"] for risk in second.notes("resume-risk")] == ["checkpoint-not-resumed"]
    assert torch.load(second.folder / "preserved/attempt-1/last.pt")["attempt"] == "1"
