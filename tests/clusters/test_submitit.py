"""A job that submitit submits to a real Slurm survives a kill, and submitit's own requeue."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = Path(__file__).with_name("submitted.py")
WAITING = """
import sys, time
from pathlib import Path

import submitit


def wait(rate):
    Path(rate).touch()
    time.sleep(600)


print(submitit.AutoExecutor("logs", slurm_python="zrun python").submit(wait, sys.argv[1]).job_id)
"""


@pytest.mark.long
@pytest.mark.timeout(900)
def test_the_job_ends_with_the_weights_of_torchrun(login):
    submitit = pytest.importorskip("submitit")
    folder = login.folder
    env = login.env | {"PATH": f"{Path(sys.executable).parent}{os.pathsep}{login.env['PATH']}", "OMP_NUM_THREADS": "1"}
    login.set_queue("UP")
    number = subprocess.check_output([sys.executable, SCRIPT], cwd=folder, env=env, text=True).strip()
    login.slurm.until("the job's end", lambda: not login.slurm.command("squeue", "-h"))
    print(*(log.read_text() for log in sorted(folder.glob("logs/*.err"))))

    assert login.slurm.state(number) == "COMPLETED"
    assert submitit.Job(folder / "logs", number, tasks=[0, 1]).results() == [60, 60]
    (verdict,) = folder.glob("runs/*/verdict.json")
    _, restarted, requeued = json.loads(verdict.read_text())["attempts"]
    assert requeued["resumed_step"] >= 10 > restarted["resumed_step"]

    subprocess.run(["torchrun", "--standalone", "--nproc-per-node=2", SCRIPT], cwd=folder, env=env, check=True)
    assert (folder / "faulted/model.safetensors").read_bytes() == (
        folder / "undisturbed/model.safetensors"
    ).read_bytes()


@pytest.mark.long
@pytest.mark.timeout(600)
def test_a_new_job_does_not_continue_a_cancelled_one(login):
    pytest.importorskip("submitit")
    folder = login.folder
    env = login.env | {"PATH": f"{Path(sys.executable).parent}{os.pathsep}{login.env['PATH']}"}
    login.set_queue("UP")
    for rate in ("0.01", "0.02"):
        number = subprocess.check_output([sys.executable, "-c", WAITING, rate], cwd=folder, env=env, text=True).strip()
        login.until("the function's start", (folder / rate).exists)
        login.slurm.command("scancel", number)
        login.drain()

    assert "is of another submitit job" in (folder / f"logs/{number}_0_log.err").read_text()
    assert len(list(folder.glob("runs/*/verdict.json"))) == 2
