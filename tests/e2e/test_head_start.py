"""torchrun imports torch beside the control plane. The coordinator is held back, so the order of events shows it."""

import json
import os
import signal
import subprocess
from pathlib import Path

import pytest
from tests.e2e.conftest import ZRUN

from zrun.core.host.process_stat import read_stat

pytestmark = pytest.mark.cold

SITECUSTOMIZE = """
import os, pathlib, sys, time

folder = pathlib.Path(os.environ["E2E_FOLDER"])

def on_import(event, args):
    if event == "import" and args[0] == "torch._C":
        print("printed during the import", file=sys.stderr)
        (folder / "early").write_text(str(os.getpid()))
        while (folder / "stall").exists():
            time.sleep(0.02)

if "zrun.core.import_ahead" in sys.orig_argv:
    sys.addaudithook(on_import)
if "zrun.agent.head_start.forerunner" in sys.orig_argv and (folder / "ordinary").exists():
    os._exit(0)
if "coordinator" in sys.orig_argv:
    while not (folder / "go").exists():
        time.sleep(0.02)
    if (folder / "change").exists():
        os.environ["MKL_NUM_THREADS"] = "3"  # the job gets the coordinator's environment
"""
SCRIPT = """
import json, os, pathlib, sys

def status(pid):
    lines = (line.split(":", 1) for line in pathlib.Path(f"/proc/{pid}/status").read_text().splitlines())
    return {name: value.strip() for name, value in lines if name in ("PPid", "SigBlk", "SigIgn", "Umask")}

shim = status(os.getppid())["PPid"]
seen = {
    "env": dict(os.environ),
    "status": status("self"),
    "stdin": sys.stdin.read(),
    "in_group": "zrun-" in pathlib.Path("/proc/self/cgroup").read_text(),
    "below_shim": "zrun.agent.shim.main" in pathlib.Path(f"/proc/{shim}/cmdline").read_text(),
    "log": pathlib.Path(os.environ["ZRUN_ATTEMPT_DIR"], "torchrun.log").read_text(),
}
pathlib.Path(f"seen-{os.environ['RANK']}.json").write_text(json.dumps(seen))
"""
PER_RUN = ("MASTER_PORT", "TORCHELASTIC_RUN_ID", "TORCHELASTIC_ERROR_FILE", "TORCH_FR_DUMP_TEMP_FILE")
FORMS = {"launch": ["launch", "job.yaml", "--fresh"], "torchrun": ["--fresh", "--nproc-per-node=2", "show.py"]}


@pytest.fixture
def job(make_job, tmp_path):
    (tmp_path / "sitecustomize.py").write_text(SITECUSTOMIZE)
    job = make_job("show.py", env={"PYTHONPATH": str(tmp_path)}, extra="env: {MALLOC_ARENA_MAX: '2'}\n")
    (job.folder / "show.py").write_text(SCRIPT)
    return job


def start(job, form="launch"):
    (job.folder / "input").write_text("typed")
    with (job.folder / f"launch-{len(job.launches) + 1}.out").open("w") as out, (job.folder / "input").open() as given:
        options = {"cwd": job.folder, "env": job.env, "stdin": given, "stdout": out, "stderr": out}
        job.launches.append(subprocess.Popen([*ZRUN, *FORMS[form]], **options))


def early_pid(job):
    path = job.folder / "early"
    return int(job.until("torchrun's import of torch", lambda: path.exists() and path.read_text()))


def finish(job):
    """Let the coordinator start. Return the pid of the ranks' parent, and what rank 0 saw."""
    (job.folder / "go").touch()
    assert job.finish() == 0, job.story()
    seen = json.loads((job.folder / "seen-0.json").read_text())
    return int(seen["status"].pop("PPid")), seen


def is_gone(pid):
    return (found := read_stat(pid)) is None or not found.alive


def comparable(seen):
    """Without the values that name the run."""
    variables = seen["env"] | {name: "" for name in seen["env"] if name in PER_RUN or name.startswith("ZRUN_")}
    variables["PYTHONPATH"] = [Path(entry).name for entry in variables["PYTHONPATH"].split(":")]
    return seen | {"env": variables, "log": "", "stdin": ""}


@pytest.mark.parametrize("form", ["torchrun", pytest.param("launch", marks=pytest.mark.long)])
def test_torchrun_imports_torch_before_there_is_a_coordinator_and_its_ranks_see_no_difference(job, form):
    start(job, form)
    early = early_pid(job)
    assert not (job.run_dir / "coordinator.json").exists()
    parent, ahead = finish(job)
    assert parent == early, job.story()
    assert ahead["below_shim"]
    assert "printed during the import" in ahead["log"]
    typed = {json.loads(path.read_text())["stdin"] for path in job.folder.glob("seen-*.json")}
    assert ("typed" in typed) == (form == "torchrun")
    (job.folder / "ordinary").touch()
    start(job, form)
    _, ordinary = finish(job)
    assert "printed during the import" not in ordinary["log"]
    assert comparable(ahead) == comparable(ordinary)


def test_a_changed_environment_discards_the_early_torchrun(job):
    (job.folder / "change").touch()
    start(job)
    early = early_pid(job)
    parent, seen = finish(job)
    assert parent != early
    assert is_gone(early)
    assert seen["env"]["MKL_NUM_THREADS"] == "3"
    assert "the environment differs in MKL_NUM_THREADS" in (job.run_dir / "agent.log").read_text()


@pytest.mark.long
def test_a_torchrun_that_dies_before_its_order_costs_no_attempt(job):
    (job.folder / "stall").touch()
    start(job)
    early = early_pid(job)
    (job.folder / "go").touch()
    job.until("the order", lambda: "starting ranks" in (job.run_dir / "agent.log").read_text())
    os.kill(early, signal.SIGKILL)
    assert finish(job)[0] != early
    assert len(job.verdict["attempts"]) == 1


def test_nothing_is_left_by_a_killed_agent_or_a_refused_job(job):
    start(job)
    first = early_pid(job)
    (job.folder / "early").unlink()
    os.kill(job.pid_of("agent"), signal.SIGKILL)
    job.until("the first agent's torchrun to be gone", lambda: is_gone(first))
    second = early_pid(job)
    (job.folder / "show.py").unlink()
    (job.folder / "go").touch()
    assert job.finish() != 0
    assert "show.py does not exist" in job.output()
    assert is_gone(second)
    assert not job.processes()
