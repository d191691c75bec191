"""Finds, creates and locks run directories, and checks a job's checkpoint directory before its launch."""

import fcntl
import os
import re
import secrets
import subprocess
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from zrun.client.registry import state_folder
from zrun.client.stored import read_launches, read_spec, read_verdict
from zrun.core import env, sources
from zrun.core.errors import UsageError
from zrun.core.host import atomic_files, locks, private_files
from zrun.core.host.file_system import is_network
from zrun.core.host.procfs import read_or_empty
from zrun.core.ids import new_job_id
from zrun.core.interpreters import own_command
from zrun.core.resume_point import Obstacle, ResumeKind, SavedWork
from zrun.core.run_dir import RunFolder
from zrun.core.states import FINAL
from zrun.core.storage.path import ObjectPath, parse_location
from zrun.formats.checkpoint import drafts
from zrun.formats.checkpoint.directory import newest_complete, scan
from zrun.formats.checkpoint.probe import parse_result
from zrun.formats.script_saves import history
from zrun.formats.script_saves.file_types import Kind
from zrun.formats.script_saves.ledger import Ledger
from zrun.launch.supervisor import slurm_job
from zrun.launch.supervisor.slurm_job import SlurmJob

if TYPE_CHECKING:
    from zrun.spec.job import Checkpoint

ONCE_FILE: Final = "launched-for"
"""The file in a run directory that holds the key of `zrun launch --once KEY`."""
_STORE_WAIT_S: Final = 120.0


def find_runs(runs: Path, name: str) -> list[RunFolder]:
    """List the runs with this name, most recently launched first. Raises UsageError if `runs` is unreadable."""
    return find_runs_where(runs, name.__eq__)


def find_runs_where(runs: Path, is_wanted: Callable[[str], bool]) -> list[RunFolder]:
    """Like `find_runs`, for any name that `is_wanted` accepts."""
    dated_runs: list[tuple[int, RunFolder]] = []
    try:
        entries = list(runs.iterdir()) if runs.is_dir() else []
    except OSError as error:
        why = f"the runs in {runs} cannot be read: {error.strerror}"
        raise UsageError(why, "choose another directory with `zrun launch --run-dir FOLDER`") from error

    for entry in entries:
        folder = RunFolder(entry)
        if (name := read_spec(folder)["name"]) and is_wanted(name):
            dated_runs.append((folder.spec_json.stat().st_mtime_ns, folder))
    return [folder for _, folder in sorted(dated_runs, key=lambda dated_run: dated_run[0], reverse=True)]


def find_saved_work(folder: RunFolder) -> SavedWork:
    """Tell whether a run has saved work to continue from.

    The answer is CERTAIN, NONE, IF_LOADED (the script has a checkpoint, but may not load it), or IN_LAUNCHES (the run
    is a command whose launches have runs of their own).
    """
    verdict = read_verdict(folder)
    # The resume point has the `source` of the state, or the `obstacle` to a resume. It may be missing or out of date if
    # zrun was killed, or if an older release wrote the verdict.
    resume_point = verdict["resume_point"]
    script_checkpoint = verdict["script_checkpoint"]
    has_ended = verdict["state"] in FINAL

    # Look for zrun's own checkpoints, unless a final verdict says that the resume does not use them.
    has_other_source = has_ended and resume_point is not None and resume_point["source"] != ResumeKind.ZRUN
    if not has_other_source and _has_checkpoint(folder):
        return SavedWork.CERTAIN
    if not script_checkpoint and read_launches(folder):
        return SavedWork.IN_LAUNCHES

    # If zrun was killed, as at the loss of its node, the script may have a save that the verdict does not know.
    verdict_knows_nothing = not resume_point and not script_checkpoint
    if not has_ended and verdict_knows_nothing and _has_script_saved(folder):
        return SavedWork.IF_LOADED

    # Without a resume point, count on the script's checkpoint, unless the script is known to have ignored it.
    if resume_point is None:
        return SavedWork.CERTAIN if script_checkpoint and script_checkpoint["use"] != "ignored" else SavedWork.NONE
    # With these obstacles the script has a checkpoint, but zrun cannot make it load that.
    if resume_point["obstacle"] in {Obstacle.NO_KNOWN_WAY, Obstacle.NOT_ACCEPTED}:
        return SavedWork.IF_LOADED
    return SavedWork.CERTAIN if resume_point["source"] == ResumeKind.SCRIPT else SavedWork.NONE


def _has_script_saved(folder: RunFolder) -> bool:
    """Whether the *ledger*, zrun's log of the script's saves, lists a checkpoint that still exists."""
    with suppress(OSError):
        # Reading covers all nodes. The node, attempt and rank ("", 0, 0) matter only for writing.
        files = history.replay(Ledger(folder.node(""), 0, 0).read())
        return any(file.kind is Kind.STATE and path.exists() for path, file in files.items())
    return False


def _has_checkpoint(folder: RunFolder) -> bool:
    """Whether the run has one of zrun's own checkpoints to resume from. In doubt, as with an object store, it has."""
    settings = read_spec(folder)["checkpoint"]
    # Any other value is the path of a checkpoint to start from.
    if settings["resume"] not in {"auto", "never"}:
        return True
    directory = parse_location(settings["dir"], folder.root)
    if isinstance(directory, ObjectPath):
        return True
    try:
        # A *draft* is an uncommitted checkpoint. A finished one has all its files, and the next attempt commits it.
        return newest_complete(directory) is not None or bool(drafts.find_finished(directory, folder.job))
    except OSError:
        return True


def edited_sources(folder: RunFolder) -> list[str]:
    """List the modules and settings files that differ from those that the run has read."""
    # Rank 0 has recorded a digest of each file that it read.
    recorded = sources.read(sources.locate(folder.root, 0))
    edited = sources.edited(recorded, sources.digests(recorded))
    # A file that a rank has written itself is marked as a result. Its change is no edit.
    return [file for file in edited if not folder.result_mark(file).exists()]


def mentioned_variables(folder: RunFolder, names: Collection[str]) -> set[str]:
    """Return those of the variables that the run's modules and settings files mention."""
    if not names:
        return set()
    mention = re.compile(rf"\b({'|'.join(map(re.escape, names))})\b")
    files = sources.read(sources.locate(folder.root, 0))
    return {name for file in files for name in mention.findall(read_or_empty(Path(file)))}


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
        moved = replace(enclosing, task=last_job.task if last_job else "")
        atomic_files.write_bytes(folder.slurm_job, f"{moved.written()}\n".encode())


def read_slurm_job(folder: RunFolder) -> SlurmJob | None:
    """The Slurm job that launched this run last."""
    return slurm_job.read(read_or_empty(folder.slurm_job))


def write_once_key(folder: RunFolder, key: str) -> None:
    if key:
        with suppress(OSError):  # the job is already running, so follow it anyway
            atomic_files.write_bytes(folder.root / ONCE_FILE, f"{key}\n".encode())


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

    Scripts write their results to ./runs too, so it follows the umask. Each run's own directory is private.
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
            atomic_files.write_bytes(folder.slurm_job, f"{slurm.written()}\n".encode())
        atomic_files.write_json(folder.spec_json, spec)
    except OSError as error:
        raise _unwritable(folder.root, error) from error


def _unwritable(folder: Path, error: OSError) -> UsageError:
    return UsageError(
        f"cannot write to {error.filename or folder}: {error.strerror}", "choose a writable directory with --run-dir"
    )


@contextmanager
def launch_lock(runs: Path) -> Iterator[None]:
    """Serialize launches in one runs directory. Raises UsageError if file locks are unavailable.

    Locks the directory itself, except on network file systems, which share only locks on files.
    """
    try:
        _make_runs_folder(runs)
        if is_network(runs):
            handle = os.open(runs / f".launch-{os.getuid()}.lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        else:
            handle = os.open(runs, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    except OSError as error:
        raise _unwritable(runs, error) from error

    try:
        locks.lock(handle, fcntl.LOCK_EX, runs)
        yield
    finally:
        os.close(handle)


def check_checkpoints(
    checkpoint: "Checkpoint",
    name: str,
    job: str | None,
    *,
    fresh: bool,
    variables: Mapping[str, str] | None = None,
    advise: Callable[[str], str] | None = None,
) -> None:
    """Validate an external checkpoint directory before launch, sooner than the ranks could.

    `job` is the run being resumed, or None for a new one. An object store is accessed with the job's `variables`, and
    not checked if they are None. `advise` says how to resume a given run, or returns "" if that is impossible.

    Raises UsageError if the store is unreachable or read-only, or if the directory contains another run's checkpoints
    and neither `fresh` nor a resume path is given.
    """
    directory = parse_location(checkpoint.dir)
    if isinstance(directory, Path) and not directory.is_absolute():
        # A relative path lies inside the run's own directory, where no other run saves.
        return

    # *Foreign* checkpoints are those of other runs. A `resume` other than these two words is a path.
    allows_foreign = fresh or checkpoint.resume not in {"auto", "never"}
    # A store is scanned in any case, because that also checks the access to it.
    if isinstance(directory, ObjectPath):
        checkpoints = _scan_store(directory, variables) if variables is not None else []
    else:
        checkpoints = [] if allows_foreign else _scan_directory(directory)
    if allows_foreign:
        return

    foreign = [save for save in checkpoints if save["job"] != job]
    other_names = sorted({save["name"] for save in foreign if save["name"] != name})
    alternatives = (
        f"choose another directory, start from them with --set checkpoint.resume={directory}, or pass --fresh"
    )
    if other_names:
        raise UsageError(
            f"checkpoint.dir {directory} holds checkpoints of {', '.join(other_names)}, not of {name}", alternatives
        )
    if foreign and checkpoint.resume == "auto":
        newest_job = max(foreign, key=lambda save: str(save["saved_at"]))["job"]
        advice = advise(newest_job) if advise else f"resume that run with `zrun resume {newest_job}`"
        raise UsageError(
            f"checkpoint.dir {directory} holds checkpoints of {newest_job}, another run of {name}",
            ", or ".join(filter(None, (advice, alternatives))),
        )


def _scan_directory(directory: Path) -> list[dict[str, Any]]:
    try:
        checkpoints = scan(directory, tensors=False)
    except OSError as error:
        raise UsageError(f"checkpoint.dir {directory} cannot be read: {error.strerror}") from error
    manifests = [save.manifest for save in checkpoints if save.manifest]
    return [{"job": saved.job, "name": saved.name, "saved_at": saved.saved_at} for saved in manifests]


def check_secrets(names: list[str]) -> None:
    """Raise UsageError if a secret is missing from the environment, from which our child processes read it."""
    missing = [name for name in names if name not in env.snapshot()]
    if missing:
        raise UsageError(
            f"secret {', '.join(missing)} is not set in your environment",
            "; ".join(f"export {name}=..." for name in missing),
        )


def _scan_store(place: ObjectPath, variables: Mapping[str, str]) -> list[dict[str, Any]]:
    """Return {job, name, saved_at} for each checkpoint. Raises UsageError unless the store is reachable and writable.

    A subprocess checks it with the job's variables, which select the endpoint and credentials.
    """
    try:
        probe = subprocess.run(
            [*own_command("zrun.formats.checkpoint.probe"), "scan", str(place)],
            env={**env.snapshot(), **variables},
            capture_output=True,
            text=True,
            timeout=_STORE_WAIT_S,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise UsageError(
            f"checkpoint.dir {place} did not answer within {_STORE_WAIT_S:.0f} s", "check the network and its address"
        ) from None

    answer = parse_result(probe.stdout, probe.stderr)
    if "error" in answer:
        raise UsageError(f"checkpoint.dir {place}: {answer['error']}", str(answer["hint"]))
    # `made` is the probe's result.
    return list(answer["made"])
