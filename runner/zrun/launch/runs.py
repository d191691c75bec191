"""Finds, creates and locks run directories, and reads what they record of a run's sources and its Slurm job."""

import fcntl
import os
import re
import secrets
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from zrun.client.registry import state_folder
from zrun.client.stored import read_spec
from zrun.core import env, split_runs
from zrun.core.errors import UsageError
from zrun.core.host import atomic_files, locks, private_files
from zrun.core.host.file_system import is_network
from zrun.core.host.procfs import read_or_empty
from zrun.core.ids import new_job_id
from zrun.core.run_dir import RunFolder
from zrun.core.storage import reads
from zrun.formats.inputs import record, versions
from zrun.formats.inputs.contents import KeptContents
from zrun.formats.inputs.summary import hash_changed
from zrun.launch import moved_runs, skim
from zrun.launch.repeats import originals
from zrun.launch.supervisor import slurm_job
from zrun.launch.supervisor.slurm_job import SlurmJob
from zrun.migrations.input_records import read_inputs

ONCE_FILE: Final = "launched-for"
"""The file in a run directory that holds the key of `zrun launch --once KEY`."""


def find_runs(runs: Path, name: str) -> list[RunFolder]:
    """List the runs with this name, most recently launched first. Raises UsageError if `runs` is unreadable."""
    return find_runs_where(runs, name.__eq__)


def find_launches_of(runs: Path, command_name: str) -> list[RunFolder]:
    """List the runs of the launches below commands of this name. They are named after it, with a suffix."""
    folders = find_runs_where(runs, lambda name: name.startswith(f"{command_name}-"))
    return [folder for folder in folders if (torchrun := read_spec(folder)["torchrun"]) and torchrun["taken_over"]]


def find_runs_where(runs: Path, is_wanted: Callable[[str], bool]) -> list[RunFolder]:
    """Like `find_runs`, for any name that `is_wanted` accepts."""
    dated_runs: list[tuple[int, RunFolder]] = []
    try:
        entries = list(runs.iterdir()) if reads.is_folder(runs) else []
    except OSError as error:
        why = f"the runs in {runs} cannot be read: {error.strerror}"
        raise UsageError(why, "choose another directory with `zrun launch --run-dir FOLDER`") from error

    for entry in entries:
        folder = RunFolder(entry)
        if (name := skim.read_name(folder)) and is_wanted(name):
            with suppress(FileNotFoundError):  # a task of srun has just discarded its own run
                dated_runs.append((folder.spec_json.stat().st_mtime_ns, folder))
    return [folder for _, folder in sorted(dated_runs, key=lambda dated_run: dated_run[0], reverse=True)]


def make_folder(runs: Path, name: str, job: str = "") -> RunFolder:
    """Create a run directory with its access token, under a new id or the given `job`. Raises UsageError on failure.

    With `job`, the directory may exist already, because a node without shared storage keeps that job's logs there.
    """
    folder = RunFolder(runs / (job or new_job_id(name)))
    try:
        _make_runs_folder(runs)
        folder.root.mkdir(mode=0o700, exist_ok=bool(job))
        # This adds a .gitignore, so that the token is never committed.
        private_files.make_unversioned_folder(folder.root)
        atomic_files.write_bytes(folder.token, secrets.token_hex(32).encode() + b"\n")
    except OSError as error:
        raise _unwritable(runs, error) from error
    return folder


def _make_runs_folder(runs: Path) -> None:
    """Create the parent of the run directories.

    In zrun's state folder, it is private. Elsewhere it follows the umask, because scripts write their results to ./runs
    too. Each run's own directory is always private.
    """
    private_files.make_folder(runs, mode=0o700 if runs.is_relative_to(state_folder()) else 0o777)


def write_job(folder: RunFolder, spec: dict[str, Any], yaml: str, slurm: SlurmJob | None = None) -> None:
    """Write job.yaml for users, then spec.json for programs. The mtime of spec.json records the launch time."""
    try:
        private_files.make_unversioned_folder(folder.root)  # a run of an older release may be resumed
        atomic_files.write_bytes(folder.job_yaml, yaml.encode())
        if slurm is None:
            folder.slurm_job.unlink(missing_ok=True)
        else:
            atomic_files.write_bytes(folder.slurm_job, f"{slurm.to_text()}\n".encode())
        split_runs.link_checkpoints(folder.root, spec.get("checkpoint", {}).get("dir", ""))
        atomic_files.write_json(folder.spec_json, spec)
    except OSError as error:
        raise _unwritable(folder.root, error) from error


def _unwritable(folder: Path, error: OSError) -> UsageError:
    return UsageError(
        f"cannot write to {error.filename or folder}: {error.strerror}", "choose a writable directory with --run-dir"
    )


def write_once_key(folder: RunFolder, key: str) -> None:
    if key:
        with suppress(OSError):  # the job is already running, so follow it anyway
            atomic_files.write_bytes(folder.root / ONCE_FILE, f"{key}\n".encode())


@contextmanager
def launch_lock(runs: Path, task: str = "") -> Iterator[None]:
    """Serialize launches in one runs directory. Raises UsageError if file locks are unavailable.

    Locks the directory itself, except on network file systems, which share only locks on files.

    A `task` of srun chooses only among the runs of its number. So the tasks share that lock, and each excludes only the
    launches with its number.
    """
    with ExitStack() as handles:

        def open_lock(path: Path, flags: int) -> int:
            handle = os.open(path, flags | os.O_CLOEXEC, 0o600)
            handles.callback(locks.close, handle)
            return handle

        try:
            _make_runs_folder(runs)
            if is_network(runs):
                common = open_lock(runs / f".launch-{os.getuid()}.lock", os.O_RDWR | os.O_CREAT)
            else:
                common = open_lock(runs, os.O_RDONLY | os.O_DIRECTORY)
            by_task = open_lock(runs / f".tasks-{os.getuid()}.lock", os.O_RDWR | os.O_CREAT) if task else None
        except OSError as error:
            raise _unwritable(runs, error) from error

        is_shared = by_task is not None and _lock_byte(by_task, int(task))
        locks.lock(common, fcntl.LOCK_SH if is_shared else fcntl.LOCK_EX, runs)
        yield


def _lock_byte(handle: int, offset: int) -> bool:
    """Wait for the lock on one byte of a file. Return False if the file system has no such locks."""
    try:
        fcntl.lockf(handle, fcntl.LOCK_EX, 1, offset)
    except OSError:
        return False
    return True


def check_secrets(names: list[str]) -> None:
    """Raise UsageError if a secret is missing from the environment, from which our child processes read it."""
    missing = [name for name in names if name not in env.snapshot()]
    if missing:
        raise UsageError(
            f"secret {', '.join(missing)} is not set in your environment",
            "; ".join(f"export {name}=..." for name in missing),
        )


# The files that a run has read


def edited_sources(folder: RunFolder, *, in_project: bool = False) -> list[str]:
    """List the modules and settings files that differ from those that the run has read.

    If it runs in a copy of its code, `in_project` compares the originals.
    """
    inputs = read_inputs(folder)
    digests = moved_runs.translate(folder, inputs.unwritten_sources)
    in_place_of = originals.find_edited(folder, digests) if in_project else {}
    digests = {in_place_of.get(file, file): digest for file, digest in digests.items()}
    # A missing file was temporary, or the script will fail without it.
    changed = [file for file, digest in hash_changed(digests).items() if digest is not None]
    readings = {entry["digest"]: entry for entry in inputs.entries if entry["event"] == record.READ}
    kept = KeptContents(folder.root)

    def has_other_meaning(file: str) -> bool:
        with suppress(KeyError, OSError):  # the record of an earlier release may have only the digest
            return versions.is_edited(file, versions.InputVersion.of(readings[digests[file]]), kept)
        return True

    return list(filter(has_other_meaning, changed))


def mentioned_variables(folder: RunFolder, names: Collection[str]) -> set[str]:
    """Return those of the variables that the run's modules and settings files mention."""
    if not names:
        return set()
    mention = re.compile(rf"\b({'|'.join(map(re.escape, names))})\b")
    files = read_inputs(folder).sources
    return {name for file in files for name in mention.findall(read_or_empty(Path(file)))}


# A run's Slurm job


def read_slurm_job(folder: RunFolder) -> SlurmJob | None:
    """The Slurm job that launched this run last."""
    return slurm_job.read(read_or_empty(folder.slurm_job))


def was_killed_by_slurm(folder: RunFolder) -> bool:
    """Whether Slurm has ended the allocation of the run's last launch, or requeued it.

    All its processes are then known to be gone, so a resume need not wait for its nodes. That matters even for a run
    that has ended, because a node that was lost just before the end would otherwise still count as part of the job.
    """
    last_job = read_slurm_job(folder)
    if last_job is None:
        return False
    enclosing = slurm_job.from_env()
    requeued = enclosing is not None and enclosing.requeued_since(last_job)
    return requeued or slurm_job.has_ended(last_job)


def move_to_slurm_job(folder: RunFolder) -> None:
    """Record the enclosing Slurm job, if any, as the run's. The run stays with the array task that began it."""
    if (enclosing := slurm_job.from_env()) is not None:
        last_job = read_slurm_job(folder)
        moved = replace(enclosing, array_task=last_job.array_task if last_job else "")
        atomic_files.write_bytes(folder.slurm_job, f"{moved.to_text()}\n".encode())
