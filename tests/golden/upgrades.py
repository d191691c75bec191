"""Archives of the runs that an upgrade can get wrong, each with its whole run directory.

A release has left `killed` and the jobs of `cluster` unfinished. The others have continued in a way that a later
release's rules need not allow: after an edit, with other weights, and without a bad sample.
"""

import contextlib
import json
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import psutil
from tests.golden import failures, runs

from zrun.core.run_dir import RunFolder

_SCRIPTS = Path(__file__).with_name("scripts") / "upgrades"
_COMMON = "nproc_per_node: 1\nstandby: {enabled: false}\nrestart: {backoff: {crash: 0s..1s}}\n"
_SAVES = "checkpoint: {every: 4 steps, memory_every: off}\n"
_WAIT_S = 180


def record(name, archive):
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary, "job")
        shutil.copytree(_SCRIPTS, folder, ignore=shutil.ignore_patterns("__pycache__"))
        JOBS[name](folder)
        shutil.rmtree(folder / "__pycache__", ignore_errors=True)
        for root in [*folder.glob("runs/*-*"), *folder.glob(runs.COORDINATOR)]:
            failures.drop_what_is_of_the_machine(RunFolder(root))
        runs.pack(folder, archive)


def _killed(folder):
    """Every process is killed in the second attempt of a launch with `--fresh`."""
    _write_job(folder, "session.py", _SAVES, faults=["1-6.kill", "2-10.hold"])
    _start(folder, "launch", "--fresh", "golden.yaml")
    _wait_for_save(folder, "golden", step=8)
    _kill_all(folder)


def _edited(folder):
    """An edit during the first attempt stops the restart. A resume runs the edit until a preemption."""
    _write_job(folder, "loop.py", faults=["1-14.hold", "1-15.kill"])
    launch = _start(folder, "launch", "golden.yaml")
    _wait_until((folder / "held").exists)
    script = folder / "loop.py"
    script.write_text(script.read_text().replace("TARGET = 1.0", "TARGET = 2.0"))
    (folder / "held").unlink()
    assert launch.wait() == 100
    (folder / f"{_read_verdict(folder, 'golden')['attempt'] + 1}-25.preempt").touch()
    assert _resume(folder) == 105


def _other_weights(folder):
    """The restart has not loaded the weights, and is stopped. A resume does not load them either, and succeeds."""
    _write_job(folder, "loop.py forgetful", faults=["1-15.kill"])
    assert _start(folder, "launch", "golden.yaml").wait() == 100
    assert _resume(folder) == 0


def _skipped_data(folder):
    """A sample raises, and is left out as the job allows. The job is then preempted."""
    _write_job(folder, "session.py 21", _SAVES + "data: {max_quarantined: 10}\n", faults=["3-10.preempt"])
    assert _start(folder, "launch", "golden.yaml").wait() == 105


def _cluster(folder):
    """A standing cluster of one node is killed with a stopped job, a running one and a queued one."""
    directory = folder / runs.COORDINATOR
    _start(folder, "coordinator", "--dir", directory, "--port", "0")
    _wait_until(RunFolder(directory).coordinator_address_file.exists)
    address = json.loads(RunFolder(directory).coordinator_address_file.read_text())["address"]
    _start(folder, "agent", "--join", address, "--token-file", directory / "token")

    def submit(name, faults):
        _write_job(folder, "session.py", _SAVES, faults, name)
        words = ("launch", f"{name}.yaml", "--coordinator", address)
        return _start(folder, *words, ZRUN_TOKEN_FILE=str(directory / "token"))

    assert submit("preempted", ["1-6.preempt"]).wait() == 105
    submit("running", ["1-6.kill", "2-10.hold"])
    _wait_for_save(folder, "running", step=8)
    submit("queued", [])
    _wait_until(lambda: _read_verdict(folder, "queued").get("state") == "PENDING")
    _kill_all(folder)


JOBS = {
    "killed": _killed,
    "edited": _edited,
    "other-weights": _other_weights,
    "skipped-data": _skipped_data,
    "cluster": _cluster,
}


def _write_job(folder, run, fields="", faults=(), name="golden"):
    (folder / f"{name}.yaml").write_text(f"name: {name}\nrun: {run}\n{_COMMON}{fields}")
    for fault in faults:
        (folder / fault).touch()


def _start(folder, *words, **variables):
    command = [sys.executable, "-m", "zrun.cli.main", *words]
    return subprocess.Popen(command, cwd=folder, env=runs.build_environment(folder, variables))


def _resume(folder):
    return _start(folder, "resume", _read_verdict(folder, "golden")["job"]).wait()


def _read_verdict(folder, name):
    return next((json.loads(path.read_text()) for path in folder.glob(f"runs/{name}-*/verdict.json")), {})


def _wait_for_save(folder, name, step):
    _wait_until((folder / "held").exists)
    _wait_until(lambda: any(saved["step"] == step for saved in _read_verdict(folder, name)["checkpoints"]))


def _wait_until(is_done):
    deadline = time.monotonic() + _WAIT_S
    while not is_done():
        assert time.monotonic() < deadline
        time.sleep(0.1)


def _kill_all(folder):
    """End the processes as a power loss does: all are stopped first, so that none reacts to another's end."""
    processes = []
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error):
            if process.environ().get("XDG_STATE_HOME") == f"{folder}-state":
                process.suspend()
                processes.append(process)
    for process in processes:
        process.kill()
    psutil.wait_procs(processes, timeout=5)
    (folder / "held").unlink()
    for run in folder.glob("runs/*-*"):  # or a test that resumes the archive on this machine would find it
        for shared_memory in Path("/dev/shm").glob(f"zrun-{run.name}-*"):
            shutil.rmtree(shared_memory)
