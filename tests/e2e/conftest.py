"""Runs whole jobs as a user does: `zrun launch` with real torch processes; knows nothing about zrun's insides."""

import hashlib
import http.client
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
from tests.forking import starts

ROOT = Path(__file__).resolve().parents[2]
SCRIPTS = Path(__file__).resolve().parent / "scripts"
PATIENCE = float(os.environ.get("E2E_PATIENCE", "3"))
"""Every wait is so many times as long. The limits are those of a quick machine; a job that hangs is told in any case."""
ZRUN = [sys.executable, "-m", "zrun.cli.main"]
_DIRECT = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def fetch_status(address_file: Path, token_file: Path, job: str) -> dict[str, Any]:
    """Return a job's status from its coordinator, or {} if it does not answer."""
    try:
        address = json.loads(address_file.read_text())["address"]
        headers = {"Authorization": f"Bearer {token_file.read_text().strip()}"}
        request = urllib.request.Request(f"{address}/api/jobs/{job}", headers=headers)
        with _DIRECT.open(request, timeout=10) as response:
            return json.load(response)
    except (OSError, ValueError, KeyError, http.client.HTTPException):
        return {}


def until(what: str, check: Callable[[], Any], within_s: float = 90.0, every_s: float = 0.02) -> Any:
    """Wait for a thing to be true and give it back; says what never came."""
    started = time.monotonic()
    deadline = started + within_s * PATIENCE
    while time.monotonic() < deadline:
        found = check()
        if found:
            return found
        time.sleep(max(every_s, min(0.1, (time.monotonic() - started) / 20)))  # long waits poll less often
    raise AssertionError(f"{what}: not within {within_s} s")


@dataclass
class Job:
    """One job in a folder of its own, launched zero or more times."""

    folder: Path
    env: dict[str, str]
    launches: list[subprocess.Popen[str]] = field(default_factory=list)
    inside: tuple[str, ...] = ()
    """What goes before a command so that it runs on this job's machine."""

    def zrun(self, *arguments: str, timeout: float = 60.0) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [*self.inside, *ZRUN, *arguments],
            cwd=self.folder,
            env=self.env,
            capture_output=True,
            text=True,
            timeout=timeout * PATIENCE,
            check=False,
        )

    def start(self, *arguments: str) -> subprocess.Popen[str]:
        """`zrun launch job.yaml` in the background."""
        return self.in_background("launch", "job.yaml", *arguments)

    def in_background(self, *arguments: str) -> subprocess.Popen[str]:
        """Start a command that follows the job. Its output goes to launch-N.out."""
        number = len(self.launches) + 1
        with (self.folder / f"launch-{number}.out").open("w") as out:
            process = subprocess.Popen(
                [*self.inside, *ZRUN, *arguments],
                cwd=self.folder,
                env=self.env,
                text=True,
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
        self.launches.append(process)
        return process

    def output(self, number: int = -1) -> str:
        count = len(self.launches)
        return (self.folder / f"launch-{count if number == -1 else number}.out").read_text(errors="replace")

    def finish(self, timeout: float = 150.0) -> int:
        try:
            return self.launches[-1].wait(timeout * PATIENCE)
        except subprocess.TimeoutExpired:
            raise AssertionError(f"launch did not end within {timeout} s:\n{self.story()}") from None

    def run(self, *arguments: str, timeout: float = 150.0) -> int:
        self.start(*arguments)
        return self.finish(timeout)

    @property
    def run_dir(self) -> Path:
        """The newest run's folder."""
        runs = sorted((self.folder / "runs").iterdir(), key=lambda p: p.stat().st_mtime)
        return runs[-1]

    @property
    def verdict(self) -> dict[str, Any]:
        value: dict[str, Any] = json.loads((self.run_dir / "verdict.json").read_text())
        return value

    def _fetch_status(self, run_dir: Path) -> dict[str, Any]:
        return {} if self.inside else fetch_status(run_dir / "coordinator.json", run_dir / "token", run_dir.name)

    def status(self) -> dict[str, Any]:
        """Return what `zrun status --json` prints, or {} if there is no job yet.

        Asks the coordinator directly where possible, because polling with the command occupies a whole core.
        """
        runs = sorted((self.folder / "runs").glob("*/verdict.json"), key=lambda path: path.stat().st_mtime)
        if not runs:
            return {}
        if found := self._fetch_status(runs[-1].parent):
            return found
        done = self.zrun("status", "--json")
        try:
            value: dict[str, Any] = json.loads(done.stdout)
        except ValueError:
            return {}
        return value

    def ranks(self) -> dict[int, dict[str, Any]]:
        return {r["rank"]: r for node in self.status().get("nodes", []) for r in node["ranks"]}

    def wait_for_step(self, step: int, attempt: int = 1, within_s: float = 90.0) -> dict[str, Any]:
        def there() -> dict[str, Any] | None:
            status = self.status()
            at = (status.get("attempt", 0), status.get("step") or 0)
            return status if at[0] > attempt or (at[0] == attempt and at[1] >= step) else None

        found: dict[str, Any] = self.until(f"step {step} of attempt {attempt}", there, within_s)
        return found

    def wait_for_state(self, state: str, within_s: float = 30.0) -> dict[str, Any]:
        def there() -> dict[str, Any] | None:
            status = self.status()
            return status if status.get("state") == state else None

        found: dict[str, Any] = self.until(f"state {state}", there, within_s)
        return found

    def hurry(self) -> None:
        """End the pauses of a script that was slow only so that the test could act on it."""
        (self.folder / "hurry").touch()

    def change(self, old: str, new: str) -> None:
        """Edit job.yaml."""
        path = self.folder / "job.yaml"
        before = path.read_text()
        assert old in before
        path.write_text(before.replace(old, new))

    def log_lines(self, attempt: int, rank: int) -> list[dict[str, Any]]:
        path = self.run_dir / "logs" / f"attempt-{attempt}" / f"rank-{rank}.jsonl"
        return [json.loads(line) for line in path.read_text().splitlines()] if path.exists() else []

    def weights(self) -> str:
        """The digest the script printed at its end."""
        for attempt in range(len(self.verdict["attempts"]), 0, -1):
            for line in reversed(self.log_lines(attempt, 0)):
                found = re.search(r"weights sha256=([0-9a-f]{64})", line["msg"])
                if found:
                    return found[1]
        raise AssertionError(f"no weights digest was printed:\n{self.story()}")

    def processes(self) -> list[int]:
        """Pids of anything that bears this job's name in its environment or works in its folder."""
        return sorted(pid for pid, env, argv in _processes() if str(self.folder) in env or str(self.folder) in argv)

    def marked(self) -> list[int]:
        """Pids of ranks and what they started (they bear ZRUN_MARK)."""
        return sorted(pid for pid, env, _ in _processes() if "ZRUN_MARK=" in env and str(self.folder) in env)

    def pid_of(self, what: str) -> int:
        """The pid of this run's coordinator, agent, shim or supervisor."""
        found: list[int] = until(f"a {what} process", lambda: self.find(what), 20)
        return found[0]

    def find(self, what: str) -> list[int]:
        """The pids of this run's processes of that kind, oldest first."""
        argument = {
            "coordinator": "coordinator",
            "agent": "agent",
            "keeper": "zrun.agent.shim.main",
            "supervisor": "zrun.launch.supervisor.main",
        }[what]
        return [pid for pid, _, argv in _processes() if str(self.run_dir) in argv and argument in argv.split()]

    def story(self) -> str:
        """Everything a person needs to see why a test failed."""
        parts = [f"--- launch {n + 1}\n{self.output(n + 1)[-4000:]}" for n in range(len(self.launches))]
        for name in ("events.jsonl", "verdict.json", "supervisor.log", "coordinator.log", "agent.log"):
            path = self.run_dir / name
            if path.exists():
                parts.append(f"--- {name}\n{path.read_text(errors='replace')[-3000:]}")
        return "\n".join(parts)

    def until(self, what: str, check: Callable[[], Any], within_s: float = 90.0, every_s: float = 0.02) -> Any:
        """As the function, with the job's story when the thing never came."""
        try:
            return until(what, check, within_s, every_s)
        except AssertionError as error:
            raise AssertionError(f"{error}\n{self.story()}") from None

    def end(self) -> None:
        """Kill what is left (a failed test), so that the next test begins clean."""
        for _ in range(3):
            for pid in self.processes():
                try:
                    os.kill(pid, signal.SIGKILL)
                except ProcessLookupError:
                    continue
        for process in self.launches:
            process.wait()


def _processes() -> list[tuple[int, str, str]]:
    """The pid, environment and command of each process, oldest first. Pids wrap around, so they do not tell the age."""
    processes = []
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit() and int(entry.name) != os.getpid():
            try:
                environ = (entry / "environ").read_bytes().replace(b"\0", b"\n").decode("utf-8", "replace")
                argv = (entry / "cmdline").read_bytes().replace(b"\0", b" ").decode("utf-8", "replace")
                stat = (entry / "stat").read_text().rpartition(")")[2].split()
            except OSError:
                continue
            state, started = stat[0], int(stat[19])
            if state != "Z":
                processes.append((started, int(entry.name), environ, argv))
    return [process[1:] for process in sorted(processes)]


def job_yaml(
    name: str,
    run: str,
    *,
    nproc: int = 2,
    extra: str = "",
    restart: str = "",
    every: int = 10,
    standby: bool = False,
    memory: str = "auto",
) -> str:
    """`restart`: more fields for that block; `extra`: whole lines. Without `standby` a restart goes through torchrun: most
    jobs here are over before anybody had needed one, and two cores have enough to do.
    """
    more = ("" if "lease:" in restart else ", lease: 3s") + (f", {restart}" if restart else "")
    standbys = "" if "standby:" in extra else f"standby: {{enabled: {str(standby).lower()}, paced: false}}\n"
    return (
        f"name: {name}\nnproc_per_node: {nproc}\nrun: {run}\n"
        f"checkpoint: {{every: {every} steps, memory_every: {memory}}}\nstop_grace: 20s\nrestart: {{backoff: {{crash: 0s..1s}}{more}}}\n{standbys}{extra}"
    )


@pytest.fixture
def make_job(tmp_path: Path) -> Iterator[Callable[..., Job]]:
    """`make_job(run, fault="kill:1:13", extra=yaml)`: a job ready to launch; swept and checked at the end."""
    yield from _jobs_in(tmp_path)


@pytest.fixture(scope="module")
def make_job_once(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[..., Job]]:
    """The same for a job that several tests of a file look at."""
    yield from _jobs_in(tmp_path_factory.mktemp("once"))


@pytest.fixture
def weights_of(make_job: Callable[..., Job], tmp_path_factory: pytest.TempPathFactory) -> Callable[..., str]:
    """`weights_of(run)`: the digest of an undisturbed run, shared by all workers of this pytest run."""
    base = tmp_path_factory.getbasetemp()
    shared = base.parent if "PYTEST_XDIST_WORKER" in os.environ else base

    def known(run: str, nproc: int = 2) -> str:
        run = re.sub(r"--pause [\d.]+", "--pause 0", run)  # pauses do not change the weights
        path = shared / f"weights-{nproc}-{hashlib.sha256(run.encode()).hexdigest()}"
        if not path.exists():
            with starts.forked():
                job = make_job(run, nproc=nproc)
            assert job.run() == 0, job.story()
            (job.folder / path.name).write_text(job.weights())
            (job.folder / path.name).replace(path)
        return path.read_text()

    return known


def _jobs_in(tmp_path: Path) -> Iterator[Callable[..., Job]]:
    jobs: list[Job] = []

    def make(
        run: str,
        *,
        name: str = "toy",
        fault: str = "",
        nproc: int = 2,
        extra: str = "",
        restart: str = "",
        every: int = 10,
        env: dict[str, str] | None = None,
        standby: bool = False,
        memory: str = "auto",
    ) -> Job:
        folder = tmp_path / f"job{len(jobs)}"
        folder.mkdir()
        if fault:
            run = f"{SCRIPTS / 'with_fault.py'} {fault} {run}"
        text = job_yaml(
            name, run, nproc=nproc, extra=extra, restart=restart, every=every, standby=standby, memory=memory
        )
        (folder / "job.yaml").write_text(text)
        environment = {k: v for k, v in os.environ.items() if not k.startswith("ZRUN_")}
        environment.pop("PYTHONUNBUFFERED", None)
        state = tmp_path / f"state{len(jobs)}"  # a command without a job's name must not find the test's other job
        environment |= {"XDG_STATE_HOME": str(state), "OMP_NUM_THREADS": "1", "E2E_FOLDER": str(folder)}
        job = Job(folder, environment | (env or {}))
        jobs.append(job)
        return job

    yield make
    left = {str(job.folder): job.processes() for job in jobs if (job.folder / "runs").exists()}
    for job in jobs:
        job.end()
    ours = [run.name for job in jobs for run in (job.folder / "runs").glob("*")]
    swept = [path for run in ours for path in Path("/dev/shm").glob(f"zrun-{run}-*")]
    for path in swept:
        shutil.rmtree(path)
    assert all(not pids for pids in left.values()), f"left behind: {left}"
    assert swept == [], "shared memory was left behind"
