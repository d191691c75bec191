"""Every call under the project directory blocks, as on NFS without its server, or the run directory is read-only."""

import os
import subprocess
import time
from pathlib import Path

import pytest

SCRIPT = """
import itertools, os, pathlib, time

os.chdir({folder!r})
for number in itertools.count() if os.environ["ZRUN_ATTEMPT"] == "1" else ():
    print("line", number)
    pathlib.Path("count.new").write_text(str(number))
    os.replace("count.new", "count")
    if os.path.exists("crash"):
        os.kill(os.getpid(), 9)
    time.sleep(0.02)
"""


def start_with_stall(job, elsewhere):
    """Return the file that stalls the job's folder for as long as it exists."""
    library = elsewhere / "stall.so"
    switch = elsewhere / "stall"
    source = Path(__file__).with_name("stalled_storage.c")
    subprocess.run(["gcc", "-shared", "-fPIC", "-o", library, source, "-ldl"], check=True)
    plain = dict(job.env)
    job.env |= {"LD_PRELOAD": str(library), "STALL_FOLDER": str(job.folder), "STALL_SWITCH": str(switch)}
    job.start()
    job.env = plain
    return switch


@pytest.mark.system("gcc")
@pytest.mark.parametrize("least_s", [0, pytest.param(300, marks=[pytest.mark.long, pytest.mark.timeout(600)])])
def test_the_job_runs_on_and_a_fault_is_handled_and_the_files_catch_up(make_job, tmp_path_factory, least_s):
    elsewhere = tmp_path_factory.mktemp("elsewhere")
    count = elsewhere / "count"
    job = make_job("train.py", nproc=1)
    (job.folder / "train.py").write_text(SCRIPT.format(folder=str(elsewhere)))
    switch = start_with_stall(job, elsewhere)
    job.until("the script runs", count.exists)
    job.wait_for_state("RUNNING")
    loops = {str(job.pid_of(program)): program for program in ("agent", "keeper", "coordinator")}

    switch.touch()
    job.until("the stall is reported", lambda: f"{job.run_dir} stopped answering" in str(job.status()["warnings"]))
    time.sleep(least_s)  # the length of the stall is the subject
    reached = int(count.read_text())
    job.until("the script still runs", lambda: int(count.read_text()) > reached)
    assert (job.status()["attempt"], job.status()["incidents"]) == (1, [])
    (elsewhere / "crash").touch()
    job.until("the restart is ordered", lambda: job.status()["attempt"] == 2)
    assert "SIGKILL" in job.status()["incidents"][0]["headline"]
    job.until("the restart waits", lambda: "attempt 2 waits" in str(job.status()["warnings"]))
    blocked = [line.split(" ", 1) for line in switch.with_suffix(".log").read_text().splitlines()]
    assert [(loops[pid], call) for pid, call in blocked if pid in loops] == []

    switch.unlink()
    assert job.finish() == 0, job.story()
    lines = [line["msg"] for line in job.log_lines(1, 0) if line["stream"] == "stdout"]
    assert lines == [f"line {number}" for number in range(int(count.read_text()) + 1)]
    assert list(job.run_dir.glob("incidents/0001/node-*.json"))
    assert [attempt["outcome"] for attempt in job.verdict["attempts"]][-1] == "finished"


@pytest.mark.long
@pytest.mark.system("root", "chattr")
def test_a_read_only_run_directory_stops_neither_training_nor_a_restart(make_job):
    job = make_job("train.py", nproc=1)
    waits = (
        "while not os.path.exists('end'):\n    pathlib.Path('restarted').touch()\n    time.sleep(0.02)\nprint('done')\n"
    )
    (job.folder / "train.py").write_text(SCRIPT.format(folder=".") + waits)
    count = job.folder / "count"
    job.start()
    job.until("the script runs", count.exists)
    job.wait_for_state("RUNNING")
    files = [path for path in (job.run_dir, *job.run_dir.rglob("*")) if not path.is_symlink() and not path.is_socket()]
    try:
        subprocess.run(["chattr", "+i", *files], check=False, capture_output=True)  # some files come and go
        assert not os.access(job.run_dir, os.W_OK), "the file system has no immutable files"
        job.until("the error is reported", lambda: "cannot be written" in str(job.status()["warnings"]))
        reached = int(count.read_text())
        job.until("the script still runs", lambda: int(count.read_text()) > reached)
        (job.folder / "crash").touch()
        job.until("the script is restarted", (job.folder / "restarted").exists)
    finally:
        subprocess.run(["chattr", "-i", *files], check=False, capture_output=True)
    (job.folder / "end").touch()
    assert job.finish() == 0, job.story()
    lines = [line["msg"] for line in job.log_lines(1, 0) if line["stream"] == "stdout"]
    assert lines == [f"line {number}" for number in range(int(count.read_text()) + 1)]
    assert "done" in [line["msg"] for line in job.log_lines(2, 0)]
    assert [attempt["outcome"] for attempt in job.verdict["attempts"]][-1] == "finished"


RAISES = """
import os, pathlib, time, torch

os.chdir({folder!r})
weight = torch.nn.Parameter(torch.ones(1))
optimizer = torch.optim.SGD([weight], lr=0.1)
for _ in range(3):
    weight.sum().backward()
    optimizer.step()
pathlib.Path("trained").touch()
while os.environ["ZRUN_ATTEMPT"] == "1":
    if os.path.exists("crash"):
        raise ValueError("a bug")
    time.sleep(0.02)
"""


@pytest.mark.long
@pytest.mark.system("gcc")
def test_an_error_after_training_is_reported_while_the_run_directory_is_stalled(make_job, tmp_path_factory):
    elsewhere = tmp_path_factory.mktemp("elsewhere")
    (elsewhere / "train.py").write_text(RAISES.format(folder=str(elsewhere)))
    job = make_job(str(elsewhere / "train.py"), nproc=1)
    switch = start_with_stall(job, elsewhere)
    job.until("the script has trained", (elsewhere / "trained").exists)
    job.wait_for_state("RUNNING")
    switch.touch()
    try:
        (elsewhere / "crash").touch()
        job.until("the error is reported", lambda: "ValueError" in str(job.status()["incidents"]), 40)
    finally:
        switch.unlink()
    assert job.finish() == 0, job.story()
