"""Decides whether a launch resumes a run, starts a new one or is rejected, and creates run directories."""

import fcntl
import os
import secrets
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from zrun.client.lookup import coordinator_responds, is_supervised, read_address, read_json
from zrun.client.registry import state_folder
from zrun.core import env
from zrun.core.checkpoint import manifest
from zrun.core.errors import UsageError
from zrun.core.host import atomic_files, locks, private_files
from zrun.core.host.file_system import is_network
from zrun.core.host.procfs import read_or_empty
from zrun.core.ids import new_job_id
from zrun.core.run_dir import RunFolder
from zrun.core.states import FINAL, JobState
from zrun.core.storage.path import ObjectPath, parse_location
from zrun.core.storage.probe import parse_result
from zrun.launch.supervisor import slurm_job
from zrun.launch.supervisor.slurm_job import SlurmJob

if TYPE_CHECKING:
    from zrun.spec.job import Checkpoint

ONCE_FILE: Final = "launched-for"
_STORE_WAIT_S: Final = 120.0


@dataclass(frozen=True, slots=True)
class RunChoice:
    """The run that a launch should use.

    Attributes:
        folder: The run to resume, or None to start a new one.
        message: Explains the choice to the user.
        done: The run has already succeeded.
        requeued: Slurm has killed every process of the previous launch.
        unasked: The run continues only because the command is the same.
        earlier_attempts: How many attempts the run made before it had this directory.

    """

    folder: RunFolder | None
    message: str
    done: bool = False
    requeued: bool = False
    unasked: bool = False
    earlier_attempts: int = 0


def find_runs(runs: Path, name: str) -> list[RunFolder]:
    """List the runs with this name, most recently launched first. Raises UsageError if `runs` is unreadable."""
    found: list[tuple[int, RunFolder]] = []
    try:
        entries = list(runs.iterdir()) if runs.is_dir() else []
    except OSError as error:
        why = f"the runs in {runs} cannot be read: {error.strerror}"
        raise UsageError(why, "choose another directory with `zrun launch --run-dir FOLDER`") from error
    for entry in entries:
        folder = RunFolder(entry)
        if read_json(folder.spec_json).get("name") == name:
            found.append((folder.spec_json.stat().st_mtime_ns, folder))
    return [folder for _, folder in sorted(found, key=lambda f: f[0], reverse=True)]


def choose(runs: Path, name: str, *, fresh: bool, slurm: SlurmJob | None, option: bool = False) -> RunChoice:
    """Choose the run to launch. Raises UsageError if it is live.

    `slurm` is the enclosing Slurm job. With `option`, the command resumes with --resume instead of `zrun resume`.
    """
    earlier = {run: read_slurm_job(run) for run in find_runs(runs, name)}
    if slurm is not None:
        earlier = {run: of for run, of in earlier.items() if (of.task if of else "") == slurm.task}
        for run, of in earlier.items():
            if of is not None and slurm.requeued_since(of):
                return resume_requeued(run, slurm)
    if fresh or not earlier:
        return RunChoice(None, "")
    own = [run for run, of in earlier.items() if slurm is not None and of is not None and of.id == slurm.id]
    newest = (own or list(earlier))[0]
    state = str(read_json(newest.verdict).get("state") or "")
    if state in FINAL and state != JobState.PREEMPTED:
        how = f"--resume={newest.job}" if option else f"`zrun resume {newest.job}`"
        more = "" if state == JobState.SUCCEEDED else f"; {how} would continue it"
        return RunChoice(None, f"the last run of {name}, {newest.job}, is {state}{more}")
    if state not in FINAL and (is_supervised(newest) or coordinator_responds(newest)):
        raise UsageError(
            f"{newest.job} is live ({state or 'starting'}) at {read_address(newest) or 'an address not known yet'}",
            f"follow it with `zrun logs -f {newest.job}`, stop it with `zrun stop {newest.job}`, or pass --fresh",
        )
    return resume_unfinished(newest)


def resume_unfinished(folder: RunFolder, note: str = "") -> RunChoice:
    """Resume a run that was preempted, or that is neither final nor live. `note` is appended to the message."""
    state = read_json(folder.verdict).get("state")
    was = "was preempted" if state == JobState.PREEMPTED else "was interrupted"
    return RunChoice(
        folder, f"{folder.job} {was}; {describe_resume(folder, note)}", requeued=was_killed_by_slurm(folder)
    )


def describe_resume(folder: RunFolder, note: str = "") -> str:
    """Say what continuing a run will do. `note` is appended if there is something to resume from."""
    if has_saved_work(folder):
        return f"resuming it{note}"
    return "zrun knows of no checkpoint to resume from, so the script runs from its start"


def has_saved_work(folder: RunFolder) -> bool:
    """Whether zrun or the script has saved anything that zrun knows of. In doubt, as with an object store, it has."""
    verdict = read_json(folder.verdict)
    if (own := verdict.get("script_checkpoint")) and own.get("use") != "ignored":
        return True
    settings = read_json(folder.spec_json).get("checkpoint") or {}
    if settings.get("resume", "auto") not in {"auto", "never"}:
        return True
    directory = parse_location(str(settings.get("dir") or "checkpoints"), folder.root)
    if isinstance(directory, ObjectPath):
        return True
    try:
        return manifest.newest_complete(directory) is not None
    except OSError:
        return True


def was_killed_by_slurm(folder: RunFolder) -> bool:
    """Whether the run is unfinished, and Slurm has ended the allocation of its last launch or requeued it."""
    before = read_slurm_job(folder)
    if before is None or read_json(folder.verdict).get("state") in FINAL:
        return False
    enclosing = slurm_job.from_env()
    requeued = enclosing is not None and enclosing.requeued_since(before)
    return requeued or slurm_job.has_ended(before)


def move_to_slurm_job(folder: RunFolder) -> None:
    """Record the enclosing Slurm job, if any, as the run's. The run stays with the array task that began it."""
    if (enclosing := slurm_job.from_env()) is not None:
        before = read_slurm_job(folder)
        moved = replace(enclosing, task=before.task if before else "")
        atomic_files.write_bytes(folder.slurm_job, f"{moved.written()}\n".encode())


def resume_requeued(folder: RunFolder, slurm: SlurmJob) -> RunChoice:
    """After a requeue, resume the run in any state except SUCCEEDED; Slurm has killed the previous launch."""
    state = str(read_json(folder.verdict).get("state") or "")
    if state == JobState.SUCCEEDED:
        return RunChoice(folder, f"{folder.job} had already SUCCEEDED when Slurm requeued job {slurm.id}", done=True)
    what = f"resuming {folder.job}" if has_saved_work(folder) else f"{folder.job}: {describe_resume(folder)}"
    return RunChoice(folder, f"Slurm requeued job {slurm.id} (restart {slurm.restarts}); {what}", requeued=True)


def read_slurm_job(folder: RunFolder) -> SlurmJob | None:
    """The Slurm job that launched this run last."""
    return slurm_job.read(read_or_empty(folder.slurm_job))


def has_once_key(folder: RunFolder, key: str) -> bool:
    """Was this run launched last with `--once KEY`?"""
    return bool(key) and read_or_empty(folder.root / ONCE_FILE) == f"{key}\n"


def has_other_once_key(folder: RunFolder, key: str) -> bool:
    return bool(key) and (folder.root / ONCE_FILE).exists() and not has_once_key(folder, key)


def write_once_key(folder: RunFolder, key: str) -> None:
    if key:
        with suppress(OSError):  # the job is already running, so follow it anyway
            atomic_files.write_bytes(folder.root / ONCE_FILE, f"{key}\n".encode())


def make_folder(runs: Path, name: str, job: str = "") -> RunFolder:
    """Create a run directory and its token. Raises UsageError on failure.

    With `job`, the directory may exist: a node that does not share it keeps its logs there.
    """
    folder = RunFolder(runs / (job or new_job_id(name)))
    try:
        _make_runs_folder(runs)
        folder.root.mkdir(mode=0o700, exist_ok=bool(job))
        private_files.make_unversioned_folder(folder.root)
        atomic_files.write_bytes(folder.token, secrets.token_hex(32).encode() + b"\n")
    except OSError as error:
        raise _unwritable(runs, error) from error
    return folder


def _make_runs_folder(runs: Path) -> None:
    """Scripts write their results to ./runs too, so it follows the umask. Each run's own directory is private."""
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


def find_resumable(runs: Path, name: str) -> str | None:
    """Return the id of the run that a launch would resume or find live, or None if it would start a new one."""
    try:
        folder = choose(runs, name, fresh=False, slurm=None).folder
    except UsageError:
        folder = find_runs(runs, name)[0]  # it is live
    return folder.job if folder else None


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
        return
    wanted = fresh or checkpoint.resume not in {"auto", "never"}
    if isinstance(directory, ObjectPath):
        found = _scan_store(directory, variables) if variables is not None else []
    else:
        found = [] if wanted else _scan_directory(directory)
    if wanted:
        return
    made = [one for one in found if one["job"] != job]
    others = sorted({one["name"] for one in made if one["name"] != name})
    ways = f"choose another directory, start from them with --set checkpoint.resume={directory}, or pass --fresh"
    if others:
        raise UsageError(f"checkpoint.dir {directory} holds checkpoints of {', '.join(others)}, not of {name}", ways)
    if made and checkpoint.resume == "auto":
        newest = max(made, key=lambda one: str(one["saved_at"]))["job"]
        advice = advise(newest) if advise else f"resume that run with `zrun resume {newest}`"
        raise UsageError(
            f"checkpoint.dir {directory} holds checkpoints of {newest}, another run of {name}",
            ", or ".join(filter(None, (advice, ways))),
        )


def _scan_directory(directory: Path) -> list[dict[str, Any]]:
    try:
        found = manifest.scan(directory, tensors=False)
    except OSError as error:
        raise UsageError(f"checkpoint.dir {directory} cannot be read: {error.strerror}") from error
    made = [one.manifest for one in found if one.manifest]
    return [{"job": one.job, "name": one.name, "saved_at": one.saved_at} for one in made]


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
        done = subprocess.run(
            [sys.executable, "-m", "zrun.core.storage.probe", "scan", str(place)],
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
    answer = parse_result(done.stdout, done.stderr)
    if "error" in answer:
        raise UsageError(f"checkpoint.dir {place}: {answer['error']}", str(answer["hint"]))
    return list(answer["made"])
