"""The supervisor's files in the run directory: its lock, its children's logs and pids, and what the launch wrote."""

import contextlib
import fcntl
import os
import socket
from pathlib import Path
from typing import Final

from zrun.client import credential_store, slurm_record
from zrun.client.lookup import read_token
from zrun.client.stored import read_state, read_supervisor
from zrun.core import env
from zrun.core.auth.exposed_token import locate_token, remove_token, was_exposed
from zrun.core.host import atomic_files, locks, private_files
from zrun.core.host.procfs import ProcessStat, read_stat
from zrun.core.run_dir import RunFolder
from zrun.core.states import JobState
from zrun.core.storage import reads
from zrun.launch.supervisor import backend

LOCK_S: Final = 3.0
"""How long to wait for supervisor.lock."""


def hold_lock(folder: RunFolder) -> int:
    """Lock supervisor.lock and return the descriptor. Raises BlockingIOError if another supervisor is running."""
    handle = os.open(folder.supervisor_lock, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    locks.lock_within(handle, fcntl.LOCK_EX, folder.root, LOCK_S)  # a command may be probing the lock
    # The pid is only for people to read. s3fs may answer the truncation of a new file with ENOENT.
    with contextlib.suppress(OSError):
        os.ftruncate(handle, os.write(handle, f"{os.getpid()}\n".encode()))
    return handle


def log_path(folder: RunFolder, program: str) -> Path:
    return folder.root / f"{program}.log"


def living_children(folder: RunFolder) -> dict[str, ProcessStat]:
    """The coordinator and the agent that the last supervisor started, if they still run on this machine."""
    last = read_supervisor(folder)
    if last["host"] != socket.gethostname():
        return {}
    children = {}
    for name, child in (("coordinator", last["coordinator"]), ("agent", last["agent"])):
        if (stat := read_stat(child["pid"])) and stat.alive and stat.started == child["started"]:
            children[name] = stat
    return children


def retire_token(folder: RunFolder) -> None:
    """Take the token out of the directory of a job that has ended, unless Slurm may requeue the job."""
    with contextlib.suppress(OSError):
        is_preempted_batch_job = read_state(folder) == JobState.PREEMPTED and slurm_record.read(folder) is not None
        if not is_preempted_batch_job or slurm_record.is_stop_requested(folder):
            withdraw_token(folder)


def withdraw_token(folder: RunFolder) -> None:
    """Take the token out of the run directory.

    Nodes that join by themselves may have been given this token, and come with it again at a resume. So such a run's
    token moves into the private state directory, and stays where it is if that fails.
    """
    with contextlib.suppress(OSError):
        if backend.read(folder).port:
            token = "" if was_exposed(folder) else read_token(folder)
            credential_store.keep(folder.job, {env.TOKEN: token})
            if token and credential_store.read(folder.job).get(env.TOKEN) != token:
                return
        remove_token(folder)


class LaunchFiles:
    """Keeps the files that a launch wrote, and writes them again if the run directory is deleted.

    The coordinator restores its own files once the token is back, so the token is written last.
    """

    def __init__(self, folder: RunFolder) -> None:
        self._folder = folder
        self._contents: dict[Path, bytes] = {}
        self._token_file = locate_token(folder)
        paths = (folder.gitignore, folder.job_yaml, folder.spec_json, folder.plan, folder.slurm_job)
        for path in (*paths, slurm_record.locate(folder), backend.backend_path(folder), self._token_file):
            with contextlib.suppress(OSError):  # not every launch writes them all
                self._contents[path] = path.read_bytes()

    def restore(self) -> None:
        """Write the missing files again. Raises OSError."""
        # This raises if the project around the runs directory was deleted too, which must stay deleted.
        self._folder.root.parent.parent.stat()
        private_files.make_folder(self._folder.root)
        for path, data in self._contents.items():
            if not reads.exists(path):
                atomic_files.write_bytes(path, data)
        if self._token_file != self._folder.token and not os.path.lexists(self._folder.token):
            self._folder.token.symlink_to(self._token_file)
