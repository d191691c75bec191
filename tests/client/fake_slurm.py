"""Slurm's commands within the test's process, for what a real Slurm shows rarely or slowly. See also tests/clusters."""

from subprocess import CompletedProcess

import pytest

from zrun.client import slurm_commands, slurm_queue


class FakeSlurm:
    """`jobs` has the fields of the jobs that it still knows. They are numbered from 7."""

    def __init__(self) -> None:
        self.jobs: dict[str, dict[str, str]] = {}
        self.cluster = "here"
        self.answers = True
        self.scripts: list[str] = []
        self.queries = 0

    def run(self, *command: str, text: str = "", **_) -> CompletedProcess:
        self.queries += 1
        if not self.answers or any(word.startswith("--clusters") for word in command):
            return CompletedProcess(command, 1, "", "Unable to contact slurm controller (connect failure)")
        if command[-1] == "config":
            return CompletedProcess(command, 0, f"ClusterName             = {self.cluster}\n", "")
        if command[0] == "sbatch":
            job = str(7 + len(self.scripts))
            self.scripts.append(text)
            self.jobs[job] = {"JobId": job, "JobState": "PENDING", "Restarts": "0", "AllocNode:Sid": "login:100"}
            return CompletedProcess(command, 0, f"{job}\n", "")

        fields = self.jobs.get(command[-1])
        if fields is None:
            return CompletedProcess(command, 1, "", "slurm_load_jobs error: Invalid job id specified")
        if "scancel" in command:
            fields["JobState"] = "CANCELLED"
        return CompletedProcess(command, 0, " ".join(f"{name}={value}" for name, value in fields.items()), "")


@pytest.fixture
def fake_slurm(monkeypatch: pytest.MonkeyPatch) -> FakeSlurm:
    slurm = FakeSlurm()
    monkeypatch.setattr(slurm_commands, "run", slurm.run)
    monkeypatch.setattr(slurm_commands, "is_installed", lambda: True)
    monkeypatch.setattr(slurm_queue, "QUEUE", slurm_queue.Queue())
    monkeypatch.setattr(slurm_queue, "QUERY_S", (0.0, 0.0))
    return slurm
