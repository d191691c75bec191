"""Ties a run to the Slurm job around this launch, and finds what that job's submission or last allocation has left.

A run's SlurmRecord names its Slurm job. The record's `restarts` says which allocation has last *begun* the run:

    zrun submits the job              None
    the first allocation: `begin`     0
    after a requeue: `begin`          1, which is Slurm's own count of restarts

So a run is *left to* this allocation while that number is None or below Slurm's. If the user has submitted a batch
script of their own, `begin` creates the record, and it has no `submission`.

The module also keeps the job file's text, so that an edit does not change a job that Slurm requeues.
"""

import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from zrun.client import credential_store, slurm_commands, slurm_queue, slurm_record
from zrun.client.runs_folder import default_runs_folder
from zrun.client.slurm_record import SlurmRecord, Submission
from zrun.client.stored import read_spec
from zrun.core import env
from zrun.core.errors import Exit, UsageError
from zrun.core.host import atomic_files
from zrun.core.host.trust import describe_foreign_ownership
from zrun.core.lenient_json import read_json
from zrun.core.release import stamp
from zrun.core.run_dir import RunFolder
from zrun.formats import other_runs
from zrun.launch import runs
from zrun.launch.supervisor import slurm_job
from zrun.migrations.spec import read_stored_spec
from zrun.spec import file_credentials
from zrun.spec.job import CodeCopy, JobSpec, spec_from_dict

_JOB_FILE: Final = "slurm-job-file.json"
_CLOCK_SLACK_S: Final = 2.0


class StoppedError(UsageError):
    """The user has stopped the run that this allocation was to continue."""

    exit_code = Exit.STOPPED


def own_task_number(spec: JobSpec) -> str:
    """Return the task's number if this is the own job of one of srun's several tasks, and otherwise ""."""
    is_own_job = spec.is_task and spec.once_per_node and env.is_one_of_several_tasks()
    return env.get("SLURM_PROCID") if is_own_job else ""


def is_left_to_us(folder: RunFolder) -> bool:
    """Whether the run belongs to the enclosing Slurm job, and this allocation has yet to begin it."""
    job = slurm_job.from_env()
    record = slurm_record.read(folder)
    if job is None or record is None or not slurm_queue.is_inside(record):
        return False
    return record["restarts"] is None or record["restarts"] < job.requeue_count


def find_submitted(runs_dir: Path) -> RunFolder | None:
    """Return the run for which zrun has submitted the enclosing Slurm job."""
    newest = next(filter(is_left_to_us, _own_runs(runs_dir)), None)
    return newest if newest is not None and slurm_record.read_submission(newest) else None


def find_waiting_copy(run_dir: Path | None, file: Path) -> CodeCopy | None:
    """Return the copy of the code in which the enclosing Slurm job is to begin or continue a run."""
    job = slurm_job.from_env()
    if job is None or (run_dir is None and not job.requeue_count):  # zrun's own batch script passes --run-dir
        return None
    waiting = filter(is_left_to_us, _own_runs(run_dir or default_runs_folder(file.parent)))
    with_copy = next((folder for folder in waiting if read_spec(folder)["code_copy"]), None)
    return None if with_copy is None else spec_from_dict(read_stored_spec(with_copy)).code_copy


def _own_runs(runs_dir: Path) -> list[RunFolder]:
    """Return the runs of the enclosing Slurm job that it may continue, newest first."""
    if slurm_job.from_env() is None:
        return []

    folders = []
    for folder in runs.find_runs_where(runs_dir, lambda _: True):
        record = slurm_record.read(folder)
        if not record or not slurm_queue.is_inside(record):
            continue  # it belongs to no Slurm job, or to another
        if other_runs.read_match(folder):
            continue  # it turned out to be the same training as an earlier run, which continues in its place
        if describe_foreign_ownership(folder.root):
            continue  # it has files of another user, and so cannot be trusted
        folders.append(folder)
    return folders


def check_not_stopped(folder: RunFolder) -> None:
    """Raise StoppedError if the user has stopped the run while it was waiting for this allocation."""
    if is_left_to_us(folder) and slurm_record.is_stop_requested(folder):
        raise StoppedError(f"{folder.job} was stopped, so this Slurm job does not continue it")


def begin(folder: RunFolder, submission: Submission | None = None, *, asks_slurm: bool = True) -> None:
    """Record that the enclosing batch job has begun the run. Outside a batch job, remove the run's SlurmRecord."""
    job = slurm_job.from_env()
    record = slurm_record.read(folder)
    # zrun's submission or an earlier allocation has written the record already, so only its count changes.
    if job is not None and record is not None and is_left_to_us(folder):
        record["restarts"] = job.requeue_count
        slurm_record.write(folder, record)
        return

    # This is a new launch of the run, so an earlier `zrun stop` no longer applies.
    slurm_record.withdraw_stop(folder)
    _write_record(folder, submission, describe_enclosing_job() if asks_slurm else {})


def complete_record(folder: RunFolder) -> None:
    """Add what Slurm knows to a record that was begun without asking it."""
    record = slurm_record.read(folder)
    if record is not None and not record["origin"]:
        with suppress(OSError):
            _write_record(folder, record["submission"], describe_enclosing_job())


def describe_enclosing_job() -> dict[str, str]:
    job = slurm_job.from_env()
    if job is None or not env.get("SLURM_CLUSTER_NAME"):
        return {}
    return slurm_commands.describe(job.id, timeout_s=slurm_job.URGENT_S)


def _write_record(folder: RunFolder, submission: Submission | None, scontrol_fields: dict[str, str]) -> None:
    job = slurm_job.from_env()
    cluster = env.get("SLURM_CLUSTER_NAME")
    # Only a batch job needs a record, because Slurm requeues no other. BatchFlag is "0" under `salloc`, for example.
    if job is None or not cluster or scontrol_fields.get("BatchFlag") == "0":
        slurm_record.locate(folder).unlink(missing_ok=True)
        return

    record = SlurmRecord(
        job=slurm_commands.enclosing_job(),
        cluster=cluster,
        origin=slurm_commands.origin_of(scontrol_fields),
        restarts=job.requeue_count,
        log=scontrol_fields.get("StdOut", ""),
        submission=submission,
    )
    slurm_record.write(folder, record)


# The job file across requeues


def keep_job_file(folder: RunFolder, file: Path, text: str) -> None:
    """Keep the text for the next allocation, because a user's own batch script has only the file's path."""
    hidden_text, values = file_credentials.hide(text)
    credential_store.keep(folder.job, values)
    kept = {"job": slurm_commands.enclosing_job(), "file": str(file), "text": hidden_text}
    atomic_files.write_json(folder.root / _JOB_FILE, stamp(kept))


def find_job_file(runs_dir: Path, file: Path) -> str | None:
    """After a requeue, return the text that the job file had when this Slurm job first read it.

    Return None if the file is to be read anew: no text was kept, the job's runs have kept different texts, or the batch
    script may have just written the file. The text has references in place of its secrets and credentials.
    """
    texts = set()
    for folder in _own_runs(runs_dir):
        kept = read_json(folder.root / _JOB_FILE)
        if kept.get("job") == slurm_commands.enclosing_job() and kept.get("file") == str(file):
            texts.add(str(kept.get("text")))
    if len(texts) != 1 or _may_be_generated(file):
        return None
    return texts.pop()


def _may_be_generated(file: Path) -> bool:
    """Whether the file may have been written in this allocation, as by `envsubst > job.yaml` in the batch script."""
    with suppress(FileNotFoundError):
        age_s = time.time() - max(file.stat().st_ctime, file.lstat().st_ctime)
        run_time_s = slurm_job.seconds_used()
        return run_time_s is None or age_s <= run_time_s + _CLOCK_SLACK_S
    return False
