"""Jobs with a copy of their code on a real Slurm, whose project is edited in the queue and before each requeue."""

import json
import shlex
import sys

import pytest
from tests.clusters.slurm import free_ports
from tests.e2e.conftest import ZRUN

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]
SCRIPT = """
import os, pathlib, sys, time
import model
if "join" in sys.argv:
    import torch.distributed
    torch.distributed.init_process_group("gloo")
folder = pathlib.Path(os.environ["CONTROL"])
with open("places", "a") as places:
    print(os.getcwd(), file=places)
if "join" in sys.argv:
    torch.distributed.barrier()
if os.environ.get("RANK", "0") == "0":
    with open(folder / "starts", "a") as starts:
        print(model.VERSION, file=starts)
while not (folder / "finish").exists():
    time.sleep(0.1)
"""


@pytest.fixture(autouse=True)
def _project(login):
    login.env["CONTROL"] = str(login.folder)
    (login.folder / "train.py").write_text(SCRIPT)
    edit(login, "old")


def edit(login, version):
    (login.folder / "model.py").write_text(f"VERSION = {version!r}\n")


def find_places(login):
    """Return the working directories that all starts have noted in the only copy."""
    (copy,) = login.folder.glob(f"runs/.zrun-code/*/tree/{login.folder.name}/train.py")
    places = copy.with_name("places").read_text().splitlines()
    assert set(places) == {str(copy.parent)}
    return places


def test_a_submitted_job_has_the_code_of_its_submission_until_it_is_copied_again(login):
    job = login.submit("--copy-code --set nodes=2")
    edit(login, "newer")
    script = (login.folder / "train.py").rename(login.folder / "renamed.py")
    login.admit()
    login.reach_time_limit(job)
    login.admit()
    login.zrun("stop")
    login.attempt("wait")
    login.drain()

    script.rename(login.folder / "train.py")
    login.zrun("resume --detach --copy-code")
    edit(login, "the newest")
    login.admit()
    login.finish()
    assert login.starts() == ["old", "old", "newer"]
    assert login.status()["state"] == "SUCCEEDED"
    assert len(find_places(login)) >= 4


def test_the_tasks_of_an_array_share_one_copy(login):
    login.submit("--copy-code --set slurm.options=--array=0-1")
    edit(login, "newer")
    login.finish()
    assert login.starts() == ["old", "old"]
    assert len(find_places(login)) == 2


def test_a_refused_submission_leaves_no_copy(login):
    assert login.attempt("launch --on slurm job.yaml --copy-code --set slurm.partition=none").returncode
    assert list(login.folder.glob("runs/.zrun-code/tune-*")) == []


@pytest.mark.parametrize("form", ["ranks", "launcher", "tasks"])
def test_sruns_tasks_share_one_copy_through_a_requeue(login, form):
    nodes = "--nnodes 2 --nproc-per-node 1 --node-rank $RANK --master-addr 127.0.0.1 --master-port $MASTER_PORT"
    commands = {
        "ranks": f"{nodes} train.py join",
        "launcher": f"{sys.executable} -m torch.distributed.run {nodes} train.py join",
        "tasks": f"{sys.executable} train.py join",
    }
    job = login.sbatch(
        f"""#!/bin/bash
export MASTER_ADDR=127.0.0.1 MASTER_PORT={free_ports(1)[0]} WORLD_SIZE=2
srun bash -c 'export RANK=$SLURM_PROCID; exec {shlex.join(ZRUN)} --copy-code {commands[form]}'
[ $? != 105 ] || scontrol requeue $SLURM_JOB_ID
""",
        *("--nodes=2", "--ntasks-per-node=1", "--output=own.log", "--open-mode=append", "--requeue"),
    )
    login.admit()
    edit(login, "newer")
    login.reach_time_limit(job, is_own_script=True)
    login.finish()
    assert login.starts() == ["old", "old"]
    assert len(find_places(login)) == 4
    assert [run["state"] for run in json.loads(login.zrun("ls --json"))] == ["SUCCEEDED"]
