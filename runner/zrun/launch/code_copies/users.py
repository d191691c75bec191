"""Finds the runs and the commands that use a copy, which must then be neither renewed nor deleted."""

import fcntl
import os
from pathlib import Path
from typing import Final

from zrun.client import slurm_queue
from zrun.client.stored import find_code_copy
from zrun.core.host import locks
from zrun.core.run_dir import RunFolder
from zrun.formats.code_copies import LOCK
from zrun.launch import runs
from zrun.launch.repeats.liveness import has_processes
from zrun.launch.supervisor import slurm_job

_held: Final[dict[Path, int]] = {}
"""The descriptors of this process's locks, by their copies."""


def list_runs(copy: Path) -> list[RunFolder]:
    return [run for run in runs.find_runs_where(copy.parents[1], lambda _: True) if find_code_copy(run) == copy]


def list_used_copies(runs_dir: Path) -> set[Path]:
    return set(filter(None, map(find_code_copy, runs.find_runs_where(runs_dir, lambda _: True))))


def is_live(run: RunFolder) -> bool:
    """Whether the run has processes, or waits in Slurm's queue."""
    standing = slurm_queue.look_up(run)
    is_queued = standing is not None and standing.excludes_other_jobs
    return is_queued or has_processes(run, slurm_job.from_env(), own_port=0)


def hold(copy: Path) -> None:
    """Mark the copy as used until this process ends. Between two of its launches, a command has no live run."""
    if copy not in _held:
        _held[copy] = os.open(copy / LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    locks.lock(_held[copy], fcntl.LOCK_SH, copy)


def release(copy: Path) -> None:
    if copy in _held:
        locks.close(_held.pop(copy))


def is_held_by_others(copy: Path, *, patience_s: float = 0.0) -> bool:
    """Raises OSError."""
    was_held = copy in _held
    release(copy)
    handle = os.open(copy / LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        locks.lock_within(handle, fcntl.LOCK_EX, copy, patience_s)
    except BlockingIOError:
        return True
    finally:
        locks.close(handle)
        if was_held:
            hold(copy)
    return False
