"""The systemd units: systemd itself has nothing to object, and their very command lines survive a rolling restart."""

import os
import re
import shlex
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from tests.clusters.slurm import free_ports
from tests.e2e.conftest import SCRIPTS

UNITS = Path(__file__).resolve().parents[2] / "deploy" / "systemd"
ZRUN = Path(sys.executable).with_name("zrun")
MakeJob = Callable[..., Any]


def lines(unit: str) -> dict[str, str]:
    text = (UNITS / f"{unit}.service").read_text()
    return dict(line.split("=", 1) for line in text.splitlines() if "=" in line and not line.startswith("#"))


@pytest.mark.parametrize(("unit", "exposure"), [("zrun-coordinator", 25), ("zrun-agent", 80)])
@pytest.mark.system("systemd-analyze")
def test_systemd_finds_no_fault_and_little_that_is_open(unit: str, exposure: int, tmp_path: Path) -> None:
    path = tmp_path / f"{unit}.service"
    path.write_text((UNITS / path.name).read_text().replace("/opt/zrun/bin/zrun", str(ZRUN)))
    found = subprocess.run(["systemd-analyze", "verify", str(path)], capture_output=True, text=True, check=False)
    assert (found.returncode, found.stderr) == (0, "")
    asked = ["systemd-analyze", "security", "--offline=true", f"--threshold={exposure}", str(path)]
    assert subprocess.run(asked, capture_output=True, check=False).returncode == 0


def test_an_agent_has_the_time_that_jobs_take_to_leave_and_its_shim_outlives_it() -> None:
    agent = lines("zrun-agent")
    assert float(agent["TimeoutStopSec"]) > 600, "the default of preempt.grace"
    assert (agent["KillMode"], agent["OOMPolicy"]) == ("process", "continue")


def test_on_a_machine_with_both_the_coordinator_ends_after_the_agent() -> None:
    """What starts later ends earlier."""
    assert "zrun-coordinator.service" in lines("zrun-agent")["After"].split()


def test_an_agent_may_write_to_its_token_directory() -> None:
    """A join token is used up by its first life; what it was given for that is kept there for the next one."""
    agent = lines("zrun-agent")
    token = Path(agent["ExecStart"].partition("--token-file ")[2].split()[0])
    assert token.parent == Path("/var/lib", agent["StateDirectory"])


class Services:
    """Starts the programs of the units as systemd would, and restarts them with the signal it would send."""

    def __init__(self, folder: Path, env: dict[str, str]) -> None:
        self.folder = folder
        (port,) = free_ports(1)
        self.address = f"http://127.0.0.1:{port}"
        self.variables = {
            "ZRUN_HOST": "127.0.0.1",
            "ZRUN_PORT": str(port),
            "ZRUN_COORDINATOR": self.address,
            "ZRUN_OPTIONS": "",
        }
        self.env = env
        self.running: dict[str, subprocess.Popen[bytes]] = {}

    def argv(self, unit: str, node: str) -> list[str]:
        line = lines(unit)["ExecStart"].replace("%l", node).replace("/opt/zrun/bin/zrun", str(ZRUN))
        line = re.sub(r"/var/lib/zrun(-agent)?", str(self.folder), line)
        return shlex.split(re.sub(r"\$\{?(\w+)\}?", lambda found: self.variables[found[1]], line))

    def start(self, unit: str, node: str = "") -> None:
        with (self.folder.parent / f"{unit}{node}.log").open("ab") as log:
            self.running[unit + node] = subprocess.Popen(self.argv(unit, node), env=self.env, stdout=log, stderr=log)

    def restart(self, unit: str, node: str = "") -> None:
        process = self.running[unit + node]
        process.send_signal(signal.SIGTERM)
        process.wait(1200)
        self.start(unit, node)

    def stop(self) -> None:
        for process in reversed(self.running.values()):
            process.terminate()
            process.wait(300)


@pytest.fixture
def services(tmp_path: Path) -> Iterator[Services]:
    folder = tmp_path / "zrun"
    folder.mkdir(mode=0o700)
    kept = {name: value for name, value in os.environ.items() if not name.startswith("ZRUN_")}
    made = Services(folder, kept | {"XDG_STATE_HOME": str(tmp_path), "OMP_NUM_THREADS": "1"})
    yield made
    made.stop()


@pytest.mark.long
@pytest.mark.timeout(3600)
def test_a_rolling_restart_costs_no_step(make_job: MakeJob, services: Services) -> None:
    services.start("zrun-coordinator")
    token = services.folder / "token"
    job = make_job(
        f"{SCRIPTS / 'toy.py'} --steps 600 --pause 0.1",
        nproc=1,
        extra="nodes: 2\n",
        env={"ZRUN_COORDINATOR": services.address, "ZRUN_TOKEN_FILE": str(token)},
    )
    job.until("the coordinator", (services.folder / "coordinator.json").exists, 300)
    for node in ("a", "b"):
        services.start("zrun-agent", node)
    job.start()
    job.wait_for_step(20, within_s=900)
    services.restart("zrun-coordinator")
    job.wait_for_step(job.status().get("step") or 40, within_s=900)
    assert job.status()["attempt"] == 1, "training went on without it"
    for number, node in enumerate(("a", "b"), 2):
        services.restart("zrun-agent", node)
        job.wait_for_step(job.status()["step"] + 1, attempt=number, within_s=900)
    assert job.finish(1800) == 0, job.story()
    assert {incident["class"] for incident in job.verdict["incidents"]} == {"preemption"}
    attempts = job.verdict["attempts"]
    assert [attempt["resumed_from"]["step"] for attempt in attempts[1:]] == [a["last_step"] for a in attempts[:-1]]
