"""Continues a run whose directory is gone, as in a replacement pod, from its checkpoints in `checkpoint.dir`.

Each command leaves a record of itself beside its checkpoints, and holds a lock there while it lives. A later command
that recognizes the record (same_command.py) *adopts* the run: it waits for the lock, and makes a new run directory.
The run keeps its id, and its attempts go on counting, so its checkpoints and their fencing stay valid.

A run that lies inside `checkpoint.dir` (runs_on_volume.py) keeps its directory, and is resumed in the same cases.
"""

import errno
import fcntl
import os
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from zrun.client.lookup import is_supervised
from zrun.core import split_runs
from zrun.core.errors import UsageError
from zrun.core.host import locks
from zrun.core.host.shared_files import make_shared_folder
from zrun.core.run_dir import RunFolder
from zrun.core.states import FINAL, JobState
from zrun.formats.checkpoint.directory import CONTROL, claimed_by, scan
from zrun.launch import command_record, holders, runs
from zrun.launch.choice.records import PastRun, RunChoice
from zrun.launch.command_record import CommandRecord
from zrun.launch.supervisor.start import LOCK_STAYS_S

_POLL_S: Final = 0.25
_OTHER_DIRECTORY: Final = "choose another checkpoint.dir"


def leave_record(directory: Path, record: CommandRecord) -> None:
    """Write the record into zrun's control folder beside the checkpoints, and mark the directory as in use."""
    with suppress(OSError):  # the ranks report a directory that they cannot write
        make_shared_folder(directory / CONTROL)
        record.write(directory / CONTROL)
        fcntl.flock(_open_lock(directory), fcntl.LOCK_SH | fcntl.LOCK_NB)  # held until this process exits


def read_record(directory: Path) -> CommandRecord | None:
    return command_record.read(directory / CONTROL)


def remove_record(directory: Path) -> None:
    with suppress(OSError):
        (directory / CONTROL / command_record.FILE).unlink()


def adopt(directory: Path, *, job: str, name: str, runs_dir: Path, say: Callable[[str], None]) -> RunChoice | None:
    """Return the run `job` with a new run directory, or None unless `directory` has its checkpoints and no others."""
    is_split = (in_project := split_runs.find_project_folder(runs_dir / job)) and directory.is_relative_to(in_project)
    hint = "end that job first, or leave out --resume for another run" if is_split else _OTHER_DIRECTORY
    try:
        if not (attempts := _saving_attempts(directory, job, name)):
            return None
        if not holders.wait_for_release(RunFolder(runs_dir / job), str(directory)):
            raise UsageError(f"{job} is still using {directory}", hint)
        _wait_until_unused(directory, job, say, hint)
        # An attempt claims the directory before it saves, so the newest one may have no checkpoint.
        last_attempt = max([*claimed_by(directory), *attempts])
    except OSError:
        return None  # reported by check_checkpoints

    folder = runs.make_folder(runs_dir, name, job)
    text = f"{directory} holds the checkpoints of {job}; resuming it (--fresh starts over)"
    if is_split:
        text = (
            f"{directory} holds the checkpoints of {job}, whose records are gone. A Session resumes from them, "
            "without a check for edited files; Trainer and Lightning start over unless the script loads a checkpoint"
        )
    return RunChoice(folder, text, earlier_attempts=last_attempt)


def has_checkpoints(directory: Path, job: str, name: str) -> bool:
    """Whether `directory` has the checkpoints of the run `job`, and no others."""
    with suppress(OSError):  # reported by check_checkpoints
        return bool(_saving_attempts(directory, job, name))
    return False


def _saving_attempts(directory: Path, job: str, name: str) -> list[int]:
    """Return the attempt of each checkpoint there, or nothing if one of them is another run's. Raises OSError."""
    manifests = [checkpoint.manifest for checkpoint in scan(directory, tensors=False) if checkpoint.manifest]
    if any((saved.job, saved.name) != (job, name) for saved in manifests):
        return []
    return [saved.attempt for saved in manifests]


def wait_for_predecessor(run: PastRun, grace_s: float, say: Callable[[str], None]) -> None:
    """Wait until the run's previous container has let go of it. Raises UsageError if that goes on training.

    A replacement may start even before the old container gets its signal. A run that stops has `grace_s` more to save.
    """

    def is_in_use() -> bool:
        return run.state not in FINAL and (is_supervised(run.folder) or run.is_live)

    if not is_in_use():
        return
    say(f"zrun: waiting for {run.job}, which is still in use")
    began = time.monotonic()
    while is_in_use():
        limit_s = LOCK_STAYS_S + (grace_s if run.state == JobState.STOPPING else 0)
        if time.monotonic() - began >= limit_s:
            hint = f"stop it with `zrun stop {run.folder.root}`, or choose another checkpoint.dir"
            raise UsageError(f"{run.job} is still using its checkpoint.dir", hint)
        time.sleep(_POLL_S)


def _open_lock(directory: Path) -> int:
    return os.open(directory / CONTROL / holders.COMMAND_LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)


def _wait_until_unused(directory: Path, job: str, say: Callable[[str], None], hint: str = _OTHER_DIRECTORY) -> None:
    """Raises UsageError if the run's previous command is still alive, in a place that cannot be seen from here."""
    import tenacity  # only now: few launches adopt a run, and all should start quickly

    def announce(state: tenacity.RetryCallState) -> None:
        if state.attempt_number == 1:
            say(f"zrun: waiting for {job} to release {directory}")

    retrying = tenacity.Retrying(
        retry=tenacity.retry_if_exception_type(BlockingIOError),
        stop=tenacity.stop_after_delay(LOCK_STAYS_S),
        wait=tenacity.wait_fixed(_POLL_S),
        before_sleep=announce,
    )
    try:
        handle = _open_lock(directory)
    except OSError as error:
        if error.errno == errno.EACCES:  # it is another user's, whose command may be alive
            raise
        return  # a mounted bucket may refuse to open an existing file for writing
    try:
        # Each live command holds the lock shared, so an exclusive lock succeeds only once all of them have gone.
        retrying(fcntl.flock, handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except tenacity.RetryError:
        raise UsageError(f"{job} is still using {directory}", hint) from None
    except OSError:
        pass  # without locks, the checkpoints' fencing still stops the older writer
    finally:
        locks.close(handle)
