"""A user's project on the login node of a real Slurm, whose queue the test opens and closes."""

import json
import re
import shlex
import subprocess
from pathlib import Path

from tests.clusters.slurm import Slurm
from tests.e2e.conftest import ZRUN

WITHIN_S = 240
SCRIPT = """
import pathlib, sys, time
print("training", flush=True)
with open("starts", "a") as starts:
    print(*sys.argv[1:], file=starts)
while not pathlib.Path("finish").exists():
    time.sleep(0.1)
sys.exit(int(pathlib.Path("finish").read_text() or 0))
"""
"""Notes its arguments, and waits for a file with its exit code. It needs no torch."""
SETTINGS = "nproc_per_node: 1\nstandby: {enabled: false}\nrestart: {max_restarts: 0}\n"
EXAMPLE = Path(__file__).parents[2] / "examples/trainer/train.sbatch"


class Login:
    """The queue begins closed, so a job waits until `admit`."""

    def __init__(self, folder: Path, slurm: Slurm) -> None:
        self.folder = folder
        self.slurm = slurm
        self.env = {name: value for name, value in slurm.env.items() if not name.startswith("ZRUN_")}
        self.env["XDG_STATE_HOME"] = str(folder / "state")
        self.prefix: list[str] = []
        self._processes: list[subprocess.Popen[str]] = []

        (folder / "train.py").write_text(SCRIPT)
        self.write_job("train.py first")
        self.set_queue("DOWN")

    def write_job(self, run: str, slurm: str = "time: 4h") -> None:
        (self.folder / "job.yaml").write_text(f"name: tune\nrun: {run}\nslurm: {{{slurm}}}\n{SETTINGS}")

    def start(self, command: str) -> "subprocess.Popen[str]":
        process = subprocess.Popen(
            [*self.prefix, *ZRUN, *shlex.split(command)],
            cwd=self.folder,
            env=self.env,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        self._processes.append(process)
        return process

    def attempt(self, command: str) -> "subprocess.CompletedProcess[str]":
        process = self.start(command)
        output, messages = process.communicate(timeout=WITHIN_S)
        print(f"$ zrun {command}\n{messages}{output[:600]}")
        assert "Traceback" not in messages
        return subprocess.CompletedProcess(command, process.returncode, output, messages)

    def zrun(self, command: str) -> str:
        result = self.attempt(command)
        assert result.returncode == 0, result.stderr
        return result.stdout.strip()

    def status(self, job: str = "") -> dict:
        return json.loads(self.zrun(f"status --json {job}"))

    def submit(self, options: str = "") -> str:
        return self.zrun(f"launch --on slurm --detach job.yaml {options}")

    def sbatch(self, script: str, *options: str) -> str:
        command = ["sbatch", "--parsable", *options]
        return subprocess.check_output(command, input=script, cwd=self.folder, env=self.env, text=True).strip()

    def sbatch_own(self, arguments: str, *options: str) -> str:
        """Submit the manual's batch script, with these arguments of zrun."""
        script = re.sub(r"(?m)^srun zrun .*", lambda _: f"srun {shlex.join(ZRUN)} {arguments}", EXAMPLE.read_text())
        return self.sbatch(script, "--output=own.log", *options)

    def set_queue(self, state: str) -> None:
        self.slurm.command("scontrol", "update", "PartitionName=main", f"State={state}")

    def queued(self) -> set[str]:
        return set(self.slurm.command("squeue", "-h", "--array", "--states=PENDING,RUNNING", "-o", "%i").split())

    def starts(self) -> list[str]:
        file = self.folder / "starts"
        return file.read_text().splitlines() if file.exists() else []

    def until(self, what: str, check) -> None:
        self.slurm.until(what, check, WITHIN_S)

    def admit(self) -> None:
        """Let the waiting job start its script, and close the queue behind it."""
        before = self.starts()
        self.set_queue("UP")
        self.until("the script's start", lambda: self.starts() != before or not self.queued())
        assert self.starts() != before
        self.set_queue("DOWN")

    def reach_time_limit(self, job: str, *, is_own_script: bool = False) -> None:
        warning = ["--signal=TERM"] if is_own_script else ["--batch", "--signal=USR1"]
        self.slurm.command("scancel", *warning, job)
        self.until("the requeue", lambda: self.slurm.state(job) == "PENDING")

    def finish(self, code: int = 0) -> None:
        """Let all jobs run to their end."""
        (self.folder / "code").write_text(str(code))
        (self.folder / "code").rename(self.folder / "finish")
        self.set_queue("UP")
        self.drain()
        self.set_queue("DOWN")

    def drain(self) -> None:
        self.until("an empty queue", lambda: not self.slurm.command("squeue", "-h"))

    def close(self) -> None:
        for process in self._processes:
            with process:
                process.kill()
        self.slurm.command("scancel", "--user=root")
        self.drain()
        self.set_queue("UP")
        for log in sorted(self.folder.glob("*.log")):
            print(f"{log.name}:\n{log.read_text()}")
