"""Every call under the run directory blocks, as on NFS without its server."""

import subprocess
from pathlib import Path

import pytest

SCRIPT = """
import itertools, os, pathlib, time

for number in itertools.count() if os.environ["ZRUN_ATTEMPT"] == "1" else ():
    print("line", number)
    pathlib.Path("count.new").write_text(str(number))
    os.replace("count.new", "count")
    if os.path.exists("crash"):
        os.kill(os.getpid(), 9)
    time.sleep(0.02)
"""


@pytest.mark.system("gcc")
def test_the_job_runs_on_and_a_fault_is_handled_and_the_files_catch_up(make_job, tmp_path):
    library, switch = tmp_path / "stall.so", tmp_path / "stall"
    source = Path(__file__).with_name("stalled_storage.c")
    subprocess.run(["gcc", "-shared", "-fPIC", "-o", library, source, "-ldl"], check=True)
    job = make_job("train.py", nproc=1)
    (job.folder / "train.py").write_text(SCRIPT)
    count, plain = job.folder / "count", dict(job.env)
    job.env |= {"LD_PRELOAD": str(library), "STALL_FOLDER": str(job.folder / "runs"), "STALL_SWITCH": str(switch)}
    job.start()
    job.env = plain
    job.until("the script runs", count.exists)
    job.wait_for_state("RUNNING")
    loops = {str(job.pid_of(program)): program for program in ("agent", "keeper", "coordinator")}

    switch.touch()
    job.until("the stall is reported", lambda: f"{job.run_dir} stopped answering" in str(job.status()["warnings"]))
    reached = int(count.read_text())
    job.until("the script still runs", lambda: int(count.read_text()) > reached)
    assert (job.status()["attempt"], job.status()["incidents"]) == (1, [])
    (job.folder / "crash").touch()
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
