"""What each process of an ordinary job imports. Imports are most of a job's start-up time and of zrun's memory."""

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from zrun.client.http import Client
from zrun.client.lookup import read_address, read_token
from zrun.core.run_dir import RunFolder

HEAVY = {
    *("torch", "numpy", "fastapi", "pydantic", "sqlalchemy", "httpx2", "prometheus_client", "rich.console", "fsspec"),
    *("asyncio", "click", "msgspec", "psutil", "ruamel.yaml", "structlog", "tenacity", "uvicorn", "websockets"),
    *("zrun.decisions.job.state", "zrun.decisions.root_cause.verdict", "zrun.plan.result", "zrun.spec.fields"),
}
SERVICE = {"asyncio", "click", "msgspec", "structlog", "websockets"}
NEEDED = {
    "command": {"click", "msgspec", "ruamel.yaml", "zrun.spec.fields"},
    "supervisor": set(),
    "coordinator": SERVICE | {"uvicorn", "zrun.decisions.job.state", "zrun.decisions.root_cause.verdict"},
    "agent": SERVICE | {"psutil", "tenacity", "zrun.spec.fields"},
    "shim": set(),
    "rank": set(),
}
SCRIPT = "import sys, time\nprint('loaded', *sys.modules, flush=True)\ntime.sleep(600)\n"


class Job:
    """`zrun python script.py`, whose processes all write their imports to their logs."""

    def __init__(self, folder):
        (folder / "script.py").write_text(SCRIPT)
        self.folder = folder
        variables = os.environ | {"PYTHONPROFILEIMPORTTIME": "1", "XDG_STATE_HOME": str(folder / "state")}
        with (folder / "command.log").open("w") as log:
            self.process = subprocess.Popen(
                [Path(sys.executable).with_name("zrun"), sys.executable, "script.py"],
                cwd=folder,
                env=variables,
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
            )
        self.in_rank = set(self.process.stdout.readline().split())
        assert "loaded" in self.in_rank
        [self.run] = map(RunFolder, folder.glob("runs/script-*"))

    def heavy_imports(self):
        logs = {name: self.run.root / f"{name}.log" for name in ("supervisor", "coordinator", "agent")}
        logs["command"] = self.folder / "command.log"  # with those of the console process
        [logs["shim"]] = self.run.root.glob("node-*/keeper.log")
        found = {name: set(re.findall(r"\| +(\S+)$", log.read_text(), re.MULTILINE)) for name, log in logs.items()}
        assert all("json" in modules for modules in found.values())
        return {name: modules & HEAVY for name, modules in (found | {"rank": self.in_rank}).items()}

    def preempt(self):
        self.process.send_signal(signal.SIGTERM)
        self.process.communicate(timeout=120)


@pytest.fixture
def job(tmp_path):
    job = Job(tmp_path)
    yield job
    if job.process.poll() is None:
        job.preempt()


def test_from_its_start_to_its_preemption_a_job_imports_only_what_it_needs(job):
    job.preempt()
    assert job.process.returncode == 105
    assert job.heavy_imports() == NEEDED


def test_the_dashboard_is_loaded_when_someone_asks_for_it(job):
    with Client(read_address(job.run), read_token(job.run), timeout_s=120) as client:
        assert client.read(job.run.job, "page")["now"]["ranks"]["count"] == 1
        assert "<html" in client.call("GET", "/")
    assert {"fastapi", "numpy"} <= job.heavy_imports()["coordinator"]
