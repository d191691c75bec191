"""The files in a run directory that tie the run to its Slurm job.

    slurm.json       names the Slurm job (`SlurmRecord`)
    slurm-stop       says that `zrun stop` was given
    slurm-end.json   says how the Slurm job ended (`SlurmEnd`)

A launch writes slurm.json while it holds a lock. Commands such as `zrun stop` hold none, so they write the other two
files instead of changing the first. Both contain the Slurm job's id, and are ignored once the run has another job.
"""

from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from typing_extensions import TypedDict

from zrun.core.host import atomic_files
from zrun.core.host.procfs import read_or_empty
from zrun.core.lenient_json import read_json
from zrun.core.release import stamp
from zrun.core.run_dir import RunFolder
from zrun.decisions.views.decoding import decode
from zrun.migrations.spec import upgrade_spec

_STOP: Final = "slurm-stop"
_END: Final = "slurm-end.json"


class Submission(TypedDict):
    """How zrun has submitted a run. Such a Slurm job holds nothing but that run.

    Attributes:
        spec: The job at the submission. Unlike spec.json, it has no value that only an allocation gives.
        file: The job file.
        folder: The working directory of sbatch, which gets Slurm's log.
        variables: The SBATCH_* variables.
        agent_flags: `--agents` and `--agent-zrun`, if the user has given them.
        resumed_spec: After `zrun resume`, the job that the allocations run in place of the file.
        rollback: What `zrun resume --step` asks of the first allocation.

    """

    spec: dict[str, Any]
    file: str
    folder: str
    variables: dict[str, str]
    agent_flags: list[str]
    resumed_spec: dict[str, Any]
    rollback: dict[str, Any]


class SlurmRecord(TypedDict):
    """The batch job that has the run, or had it last.

    Attributes:
        job: Its name for scontrol, such as `12`, or `12_3` in an array.
        cluster: Clusters may share a file system, and each numbers its own jobs.
        origin: The session that submitted it, which tells it from a later job with the same id; "" if unknown.
        restarts: How often Slurm had requeued the job when it last began the run; None if it has not begun the run.
        log: The path of the batch script's output, if it is known.
        submission: None if the user has submitted a batch script of their own.

    """

    job: str
    cluster: str
    origin: str
    restarts: int | None
    log: str
    submission: Submission | None


class SlurmEnd(TypedDict):
    """What Slurm has said of the job's end. It is stored, because Slurm forgets an ended job within minutes."""

    job: str
    state: str
    is_forgotten: bool
    """Slurm no longer knows the job, and need not be asked again."""


def locate(folder: RunFolder) -> Path:
    return folder.root / "slurm.json"


def read(folder: RunFolder | None) -> SlurmRecord | None:
    if not (fields := read_json(locate(folder)) if folder else {}):
        return None
    record = decode(SlurmRecord, fields)
    if submission := record["submission"]:
        submission["spec"] = upgrade_spec(submission["spec"])
        submission["resumed_spec"] = upgrade_spec(submission["resumed_spec"])
    return record if record["job"] else None


def write(folder: RunFolder, record: SlurmRecord) -> None:
    """Store the record, and discard what was noted about an earlier end."""
    (folder.root / _END).unlink(missing_ok=True)
    atomic_files.write_json(locate(folder), stamp(record))


def read_submission(folder: RunFolder) -> Submission | None:
    record = read(folder)
    return record["submission"] if record else None


def request_stop(folder: RunFolder, job: str) -> None:
    """Have the Slurm job stop the run, and begin it in no later allocation."""
    atomic_files.write_bytes(folder.root / _STOP, job.encode())


def is_stop_requested(folder: RunFolder) -> bool:
    job = read_or_empty(folder.root / _STOP)
    record = read(folder) if job else None
    return record is not None and record["job"] == job


def withdraw_stop(folder: RunFolder) -> None:
    (folder.root / _STOP).unlink(missing_ok=True)


def read_end(folder: RunFolder, job: str) -> SlurmEnd:
    stored = read_json(folder.root / _END)
    return decode(SlurmEnd, stored if stored.get("job") == job else {"job": job})


def write_end(folder: RunFolder, end: SlurmEnd) -> None:
    with suppress(OSError):  # Slurm is then asked again
        atomic_files.write_json(folder.root / _END, stamp(end))
