"""Each command, in each situation of a job on a real Slurm. The cells of a row share one job."""

import json
import re
import shutil
import signal
import socket
from contextlib import contextmanager
from pathlib import Path

import pytest
from tests.clusters.login import WITHIN_S, Login

from zrun.client.http import Client

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

TABLE = """
situation   status    ls        dashboard logs    wait  save    restart resume  rm      clean   launch  stop
submitted   PENDING   PENDING   PENDING   follows waits refused refused refused refused kept    follows ends
running     RUNNING   RUNNING   RUNNING   follows waits done    done    refused refused kept    follows ends
requeued    PENDING   PENDING   PENDING   follows waits refused refused refused refused kept    follows ends
cancelled   STOPPED   STOPPED   STOPPED   ends    103   refused refused resumes deleted deleted new-run nothing
dropped     PREEMPTED PREEMPTED PREEMPTED ends    105   refused refused resumes deleted deleted resumes nothing
stopped     STOPPED   STOPPED   STOPPED   ends    103   refused refused resumes deleted deleted new-run nothing
failed      FAILED    FAILED    FAILED    ends    100   refused refused resumes deleted deleted new-run nothing
finished    SUCCEEDED SUCCEEDED SUCCEEDED ends    0     refused refused refused deleted deleted new-run nothing
own_script  PENDING   PENDING   PENDING   follows waits refused refused refused refused kept    follows ends
array_task  PENDING   PENDING   PENDING   follows waits refused refused refused refused kept    follows ends
no_answer   UNKNOWN   UNKNOWN   UNKNOWN   follows waits refused refused refused refused kept    fails   fails
"""
HEAD, *LINES = map(str.split, TABLE.strip().splitlines())
ROWS = {situation: dict(zip(HEAD[1:], cells, strict=True)) for situation, *cells in LINES}
OUTCOMES = {0: "done", 2: "refused", 3: "fails"}


class Situations:
    """Each method brings a job into the situation of its name, and returns the Slurm job."""

    def __init__(self, login: Login) -> None:
        self.login = login

    def submitted(self):
        job = self.login.submit()
        self.login.until(
            "a reason", lambda: self.login.status()["reason"] == f"Slurm job {job}: PENDING (PartitionDown)"
        )
        return job

    def running(self):
        self.login.write_job(str(Path(__file__).with_name("gated.py")))
        job = self.login.submit()
        self.login.set_queue("UP")
        self.login.until("a step", lambda: any("step 2" in log.read_text() for log in self.login.folder.glob("*.log")))
        self.login.set_queue("DOWN")
        return job

    def requeued(self):
        job = self.running()
        self.login.reach_time_limit(job)
        status = self.login.status()
        saved = status["checkpoints"][-1]["step"]
        assert re.fullmatch(rf"Slurm job {job}: PENDING( \(\w+\))?; step {saved} is saved", status["reason"])
        return job

    def cancelled(self):
        job = self.login.submit()
        self.login.slurm.command("scancel", job)
        return job

    def dropped(self):
        """It is cancelled between two allocations."""
        job = self._started()
        self.login.reach_time_limit(job)
        self.login.slurm.command("scancel", job)
        return job

    def stopped(self):
        job = self._started()
        self.login.zrun("stop")
        self.login.drain()
        return job

    def failed(self):
        job = self.login.submit()
        self.login.finish(1)
        return job

    def finished(self):
        job = self.login.submit()
        self.login.finish()
        return job

    def own_script(self):
        job = self.login.sbatch_own("--name tune --nproc-per-node 1 train.py first")
        self.login.admit()
        self.login.reach_time_limit(job, is_own_script=True)
        return job

    def array_task(self):
        self.login.write_job("train.py ${SLURM_ARRAY_TASK_ID:-0}", "time: 4h, options: --array=1-3")
        return f"{self.login.submit()}_2"

    def no_answer(self):
        job = self._started()
        self.login.reach_time_limit(job)
        return job

    def _started(self):
        job = self.login.submit()
        self.login.admit()
        return job


class Row:
    """Gives the commands for one run, and puts what each has done into a word."""

    def __init__(self, login: Login, job: str) -> None:
        self.login = login
        self.job = job
        self.run = login.status(job)["job"]
        self.queued = login.queued()
        self.is_live = job in self.queued
        self.answering_conf = login.env["SLURM_CONF"]

    def silence_slurm(self, port: int) -> None:
        """The commands reach a port that accepts and never answers, while the test can still watch the queue."""
        text = Path(self.answering_conf).read_text()
        conf = self.login.folder / "silent.conf"
        conf.write_text(re.sub(r"SlurmctldPort=\d+", f"SlurmctldPort={port}\nMessageTimeout=1", text))
        self.login.env["SLURM_CONF"] = str(conf)

    def answers(self) -> dict[str, str]:
        logs = self.login.start(f"logs -f {self.run}")
        wait = self.login.start(f"wait {self.run}")
        if not self.is_live:
            logs.wait(WITHIN_S)
            wait.wait(WITHIN_S)

        listed = {line.split()[0]: line.split()[1] for line in self.login.zrun("ls").splitlines()}
        answers = {
            "status": self.login.zrun(f"status {self.run}").split()[1],
            "ls": listed[self.run],
            "dashboard": self.dashboard(),
            "save": self.outcome(f"save {self.run}"),
            "resume": self.submission(f"resume --detach --json {self.run}"),
            "launch": self.submission("launch --on slurm --detach --json job.yaml"),
            "rm": self.removal(f"rm {self.run}"),
            "clean": self.removal("clean --older-than 0.001s --preempted --yes"),
            "restart": self.outcome(f"restart {self.run}"),
            "logs": {None: "follows", 0: "ends"}[logs.poll()],
            "wait": "waits" if wait.poll() is None else str(wait.returncode),
            "stop": self.stop(),
        }
        if answers["stop"] == "ends":
            assert (logs.wait(WITHIN_S), wait.wait(WITHIN_S)) == (0, 103)
        return answers

    def outcome(self, command: str) -> str:
        return OUTCOMES[self.login.attempt(command).returncode]

    def dashboard(self) -> str:
        process = self.login.start(f"dashboard {self.run}")
        link = process.stdout.readline().strip()
        assert link, process.stderr.read()
        with Client(link.partition("/login")[0], link.partition("#token=")[2], timeout_s=WITHIN_S) as client:
            state = client.read(self.run, "page")["now"]["state"]
            assert {job["job"]: job["state"] for job in client.jobs()}[self.run] == state
        process.send_signal(signal.SIGINT)
        return state

    def submission(self, command: str) -> str:
        with self.undone():
            result = self.login.attempt(command)
            added = self.login.queued() - self.queued
            if result.returncode:
                assert not added
                return OUTCOMES[result.returncode]

            printed = json.loads(result.stdout)
            if not added:
                assert printed["slurm_job"] == self.job.partition("_")[0]
                return "follows"

            assert self.login.slurm.command("squeue", "-h", "-o", "%i %l") == f"{printed['slurm_job']} 4:00:00"
            assert self.login.status(printed["job"])["state"] == "PENDING"
            self.login.slurm.command("scancel", *added)
            return "resumes" if printed["job"] == self.run else "new-run"

    def removal(self, command: str) -> str:
        with self.undone():
            outcome = self.outcome(command)
            if not (self.login.folder / "runs" / self.run).exists():
                return "deleted"
            return "kept" if outcome == "done" else outcome

    def stop(self) -> str:
        result = self.login.attempt(f"stop {self.run}")
        if result.returncode:
            self.login.env["SLURM_CONF"] = self.answering_conf
            assert (self.login.queued(), self.login.status(self.run)["state"]) == (self.queued, "PENDING")
            return OUTCOMES[result.returncode]
        if "is already" in result.stderr:
            return "nothing"

        self.login.until("the job's end", lambda: self.job not in self.login.queued())
        assert self.login.queued() == self.queued - {self.job}
        assert self.login.status(self.run)["state"] == "STOPPED"
        return "ends"

    @contextmanager
    def undone(self):
        """Put the runs back as they were, for the next cell. No cell but the last may change a live job."""
        if self.is_live:
            yield
            return

        runs = self.login.folder / "runs"
        copy = shutil.copytree(runs, runs.with_name("copy"), symlinks=True)
        yield
        shutil.rmtree(runs)
        copy.rename(runs)


@pytest.mark.parametrize("situation", ROWS)
def test_each_command_answers_as_the_table_says(login, situation):
    job = getattr(Situations(login), situation)()
    row = Row(login, job)
    with socket.create_server(("127.0.0.1", 0), backlog=1024) as silent:
        if situation == "no_answer":
            row.silence_slurm(silent.getsockname()[1])
        assert row.answers() == ROWS[situation]
