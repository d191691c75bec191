"""Reads the JSON files of a run directory into types. A file may be missing, damaged or written by any release.

`decode` supplies every key that a file lacks: with the default in `IfAbsent`, or else with an empty value.
"""

from pathlib import Path
from typing import Annotated

from typing_extensions import TypedDict

from zrun.core.errors import UsageError
from zrun.core.host.procfs import read_or_empty
from zrun.core.host.trust import describe_foreign_ownership
from zrun.core.lenient_json import read_json
from zrun.core.run_dir import RunFolder
from zrun.decisions.views.decoding import StatusView, decode, decode_status
from zrun.decisions.views.schema import IfAbsent, JobProgress
from zrun.formats.code_copies import STORE


class StoredCheckpoint(TypedDict):
    dir: Annotated[str, IfAbsent("checkpoints")]
    resume: Annotated[str, IfAbsent("auto")]
    keep: dict[str, int | None]


class StoredTorchrun(TypedDict):
    signals: list[str]
    earlier_attempts: int
    taken_over: bool
    is_stage: bool
    options: dict[str, str]


class StoredCodeCopy(TypedDict):
    folder: str
    root: str
    project: str
    alias: str


class StoredPreempt(TypedDict):
    signals: list[str]
    grace_s: float


class StoredPlacement(TypedDict):
    labels: dict[str, str]


class StoredNotify(TypedDict):
    url_secret: str


class StoredSpec(TypedDict):
    """The fields of spec.json that commands look up. To run the job, load it with `spec_from_dict`, which checks it.

    `name` is empty if there is no such file.
    """

    name: str
    run: list[str]
    workdir: str
    seed: int
    allow_changed: list[str]
    env: dict[str, str]
    secrets: list[str]
    labels: dict[str, str]
    nodes_min: Annotated[int, IfAbsent(1)]
    nodes_max: Annotated[int, IfAbsent(1)]
    nproc_per_node: int | str | None
    observe: bool
    stop_grace_s: float
    checkpoint: StoredCheckpoint
    preempt: StoredPreempt
    placement: StoredPlacement
    notify: list[StoredNotify]
    torchrun: StoredTorchrun | None
    code_copy: StoredCodeCopy | None


class StoredProcess(TypedDict):
    """`started` is in clock ticks, and tells the process from a later one with its pid."""

    pid: int
    started: int


class SupervisorState(StoredProcess):
    """The supervisor's state, for viewers and its successor. `crash_loop` says which child keeps crashing, and why."""

    host: str
    coordinator: StoredProcess
    agent: StoredProcess
    failed: str
    failed_program: str
    crash_loop: str
    lease_warning: str


class CoordinatorAddress(TypedDict):
    pid: int
    address: str


def check_own(folder: RunFolder) -> None:
    """Raise UsageError unless the run is this user's. Call it before running anything that the directory names."""
    if why := describe_foreign_ownership(folder.root):
        raise UsageError(f"{folder.job} cannot be run, because {why}", "if you trust it, make it yours with chown -R")


def read_verdict(folder: RunFolder) -> StatusView:
    """Read a run's final or last known status. Its `state` is empty if there is none."""
    return decode_status(read_json(folder.verdict_file))


def read_state(folder: RunFolder) -> str:
    """Read only the state from verdict.json; "" if there is none."""
    return decode(JobProgress, read_json(folder.verdict_file))["state"]


def read_spec(folder: RunFolder | None) -> StoredSpec:
    return decode(StoredSpec, read_json(folder.spec_json) if folder else {})


def read_supervisor(folder: RunFolder) -> SupervisorState:
    return decode(SupervisorState, read_json(folder.supervisor_state))


def read_launches(folder: RunFolder) -> list[str]:
    """Return the ids of the launches below a job's command, oldest first. The line `-ID` withdraws a launch."""
    jobs: list[str] = []
    for line in read_or_empty(folder.launch_ids_file).split():
        if line.startswith("-"):
            jobs = [job for job in jobs if job != line[1:]]
        else:
            jobs.append(line)
    return jobs


def read_coordinator(folder: RunFolder) -> CoordinatorAddress:
    return decode(CoordinatorAddress, read_json(folder.coordinator_address_file))


def find_code_copy(run: RunFolder) -> Path | None:
    """Return the folder of the run's copy of its code. It is beside the run, wherever that lay when it was stored."""
    stored = read_spec(run)["code_copy"]
    name = Path(stored["folder"]).name if stored else ""
    return run.root.parent / STORE / name if name.strip(".") else None
