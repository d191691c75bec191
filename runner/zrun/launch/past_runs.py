"""Looks up what `choose_run` asks about earlier runs, in their directories or in a coordinator's list."""

from dataclasses import dataclass
from pathlib import Path
from typing import Any

from zrun.client.lookup import coordinator_responds, is_supervised, read_address
from zrun.client.stored import read_state, read_verdict
from zrun.core.errors import UsageError
from zrun.core.host.procfs import read_or_empty
from zrun.core.resume_point import SavedWork
from zrun.core.run_dir import RunFolder
from zrun.core.states import FINAL
from zrun.launch import runs
from zrun.launch.choice import LaunchRequest, Match, RunChoice, choose_run
from zrun.launch.supervisor.slurm_job import SlurmJob
from zrun.spec.job import JobSpec


@dataclass(frozen=True)
class StoredRun:
    """A run in a directory, as a job file sees it. same_command.py adds what a command compares."""

    folder: RunFolder

    @property
    def job(self) -> str:
        return self.folder.job

    @property
    def state(self) -> str:
        return read_state(self.folder)

    @property
    def address(self) -> str:
        return read_address(self.folder) or ""

    @property
    def is_live(self) -> bool:
        return self.state not in FINAL and (is_supervised(self.folder) or coordinator_responds(self.folder))

    @property
    def slurm(self) -> SlurmJob | None:
        return runs.read_slurm_job(self.folder)

    @property
    def was_killed_by_slurm(self) -> bool:
        return runs.was_killed_by_slurm(self.folder)

    @property
    def saved_work(self) -> SavedWork:
        return runs.find_saved_work(self.folder)

    @property
    def lists_checkpoints(self) -> bool:
        return bool(read_verdict(self.folder)["checkpoints"])

    @property
    def once_key(self) -> str:
        return read_or_empty(self.folder.root / runs.ONCE_FILE).removesuffix("\n")

    @property
    def match(self) -> Match | None:
        return None

    @property
    def refusal(self) -> str:
        return ""

    @property
    def edited(self) -> list[str]:
        return []

    @property
    def deleted(self) -> list[str]:
        return []


@dataclass(frozen=True)
class ClusterRun(StoredRun):
    """A run that a standalone coordinator lists. Its directory may be on another machine."""

    status: dict[str, Any]

    @classmethod
    def of(cls, status: dict[str, Any]) -> "ClusterRun":
        return cls(RunFolder(Path(str(status["run_dir"]))), status)

    @property
    def job(self) -> str:
        return str(self.status["job"])

    @property
    def state(self) -> str:
        return str(self.status["state"])

    @property
    def is_live(self) -> bool:
        return self.state not in FINAL


@dataclass(frozen=True)
class JobFile:
    """A job file about to be launched."""

    runs_dir: Path
    spec: JobSpec
    slurm: SlurmJob | None = None
    fresh: bool = False
    resume: str | None = None

    def choose(self) -> RunChoice:
        return choose_for_job_file(self.runs_dir, self.spec.name, fresh=self.fresh, slurm=self.slurm)


def choose_for_job_file(runs_dir: Path, name: str, *, fresh: bool, slurm: SlurmJob | None) -> RunChoice:
    """Choose the run of a job file that is launched here. Raises UsageError if it is live."""
    request = LaunchRequest(name, str(runs_dir), fresh=fresh, slurm=slurm)
    return choose_run(request, [StoredRun(folder) for folder in runs.find_runs(runs_dir, name)])


def find_resumable(runs_dir: Path, name: str) -> str | None:
    """Return the id of the run that a launch would resume or find live, or None if it would start a new one."""
    try:
        folder = choose_for_job_file(runs_dir, name, fresh=False, slurm=None).folder
    except UsageError:
        folder = runs.find_runs(runs_dir, name)[0]  # it is live
    return folder.job if folder else None
