"""What a successful script has left running, such as an upload, outlives zrun and can still print."""

import subprocess

import pytest
from tests.e2e.conftest import until
from tests.transparency.sides import LIMIT_S, in_place

UPLOAD = "until [ -e go ]; do sleep 0.1; done; echo sent; echo closed >&2; touch uploaded"
SCRIPT = f"import subprocess, sys; subprocess.Popen({UPLOAD!r}, shell=True); sys.exit(len(sys.argv) - 1)\n"
LOADERS = f"""
import os, subprocess, sys, time
from pathlib import Path
from torch.utils.data import DataLoader

def get_stuck(_worker):
    Path(f"worker-{{os.getpid()}}").touch()
    time.sleep(600)

if __name__ == "__main__":
    loaders = [
        iter(DataLoader([0], num_workers=1, worker_init_fn=get_stuck, multiprocessing_context=method))
        for method in ("fork", "forkserver")
    ]
    while len([*Path().glob("worker-*")]) < 2:
        time.sleep(0.05)
    subprocess.Popen({UPLOAD!r}, shell=True)
    os._exit(0)
"""


@pytest.fixture
def zrun(sides):
    side = sides[1]
    (side.folder / "upload.py").write_text(SCRIPT)
    yield side
    (side.folder / "go").touch()


def finish_upload(zrun):
    (zrun.folder / "go").touch()
    until("the upload's end", (zrun.folder / "uploaded").exists)


def own_processes(zrun):
    return [pid for program in ("coordinator", "agent", "keeper", "supervisor") for pid in zrun.job.find(program)]


@pytest.mark.parametrize(
    "line",
    [
        "zrun python upload.py",
        pytest.param(in_place("upload.py", "--observe"), marks=pytest.mark.long),
        pytest.param("zrun bash -c 'torchrun --standalone upload.py; true'", marks=pytest.mark.long),
        pytest.param("zrun bash -c 'name=torch; ${name}run --standalone upload.py; true'", marks=pytest.mark.long),
    ],
    ids=["python", "observed", "launch", "launch-below-a-job"],
)
def test_an_upload_goes_on_and_prints_after_zrun_has_exited(zrun, line):
    assert zrun.start(line).wait(LIMIT_S) == 0, zrun.stream("stderr")
    until("zrun's own processes have ended", lambda: not own_processes(zrun))

    finish_upload(zrun)
    zrun.finish()
    assert zrun.stream("stdout") == b"sent\n"
    assert zrun.stream("stderr").endswith(b"closed\n")
    assert b"warning: killed" not in zrun.stream("stderr")


@pytest.mark.long
@pytest.mark.parametrize("is_closed", [False, True], ids=["open", "closed"])
def test_an_upload_goes_on_at_a_terminal(zrun, is_closed):
    zrun.start_on_terminal("zrun python upload.py; echo exit $?; exec sleep 600")
    try:
        zrun.read_screen(b"exit 0")
        if is_closed:
            zrun.close_terminal()
        finish_upload(zrun)
        if not is_closed:
            zrun.read_screen(b"sent\r\nclosed\r\n")
    finally:
        zrun.process.kill()


@pytest.mark.long
@pytest.mark.parametrize(("secrets", "logs"), [("[]", ["sent", "closed"]), ("[KEY]", ["[secret]", "closed"])])
def test_a_job_file_logs_the_late_output_without_its_secrets(zrun, secrets, logs):
    (zrun.folder / "job.yaml").write_text("name: toy\nrun: upload.py\n")
    zrun.job.env["KEY"] = "sent"
    assert zrun.run(f"zrun launch job.yaml --set 'secrets={secrets}'")[0] == 0

    finish_upload(zrun)
    until("all has been copied", lambda: not zrun.job.processes())
    lines = [line for log in zrun.folder.glob("runs/*/node-*/background.log") for line in log.read_text().split()]
    assert sorted(lines) == sorted(logs)


@pytest.mark.long
def test_a_failure_still_kills_it(zrun):
    assert zrun.run(in_place("--max-restarts 0 upload.py fail"))[0] == 100
    until("all processes have ended", lambda: not zrun.job.processes())
    assert not (zrun.folder / "uploaded").exists()


@pytest.mark.long
def test_abandoned_loader_workers_still_end(zrun):
    (zrun.folder / "loaders.py").write_text(LOADERS)
    process = zrun.start("zrun python loaders.py", stdout=subprocess.DEVNULL)
    assert process.wait(LIMIT_S) == 0, zrun.stream("stderr")
    workers = {int(path.name.removeprefix("worker-")) for path in zrun.folder.glob("worker-*")}
    assert len(workers) == 2
    assert workers.isdisjoint(zrun.job.processes())
    finish_upload(zrun)
