"""Finds out whether another launch still holds a run, and takes the run once none does.

On a local disk, the supervisor's lock answers that. On a network file system, the lock of a dead machine may linger,
and that of a live one may be invisible. So there the run's leases (supervisor/run_lease.py) count too:

    lease      lock   the run is
    renewed    any    in use
    lapsed     free   free
    lapsed     held   in use for as long as the lock stays, because its job may only be suspended

No clocks are compared: a lease has lapsed once this process has watched it stand still. What it has seen is kept in
`_sightings`, so that a launch, which asks several times, waits only once.
"""

import fcntl
import os
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from enum import IntEnum
from pathlib import Path
from typing import Final

from zrun.client.lookup import coordinator_responds, is_supervised
from zrun.client.stored import read_launches, read_state, read_supervisor
from zrun.core.errors import UsageError
from zrun.core.host import lease, locks
from zrun.core.host.lease import Holder
from zrun.core.host.procfs import is_alive
from zrun.core.run_dir import RunFolder
from zrun.core.states import FINAL
from zrun.core.stdio import say
from zrun.launch import runs
from zrun.launch.supervisor.run_lease import LeaseNames, RunLease
from zrun.launch.supervisor.start import LOCK_STAYS_S, wait_for_end

COMMAND_LOCK: Final = "command.lock"
"""The lock in `checkpoint.dir` that a command holds, so that no other command adopts its run meanwhile."""
_POLL_S: Final = 0.25
_LONGEST_GAP_S: Final = 3.0
"""A longer time between two reads counts as this much, because storage that stalls keeps the holder silent too."""


class Status(IntEnum):
    """What is known of a lease. Of several leases, the highest value counts."""

    FREE = 0
    LAPSED = 1
    UNKNOWN = 2
    RENEWED = 3


@dataclass(slots=True)
class _Sighting:
    """The last content of a lease's file, or the error in reading it, and for how long that has been watched."""

    content: Holder | str | None
    read_at: float
    silent_s: float = 0.0
    has_changed: bool = False


_sightings: Final[dict[Path, _Sighting]] = {}
_unanswered: Final[set[RunFolder]] = set()
"""The runs whose coordinator was asked in vain while their leases were watched."""


# Looking at the leases, without waiting


def _note(name: Path, content: Holder | str | None) -> Status:
    """Record what has been read, and return the status of a lease that has a holder."""
    now = time.monotonic()
    sighting = _sightings.get(name)
    if sighting is None or sighting.content != content:
        sighting = _Sighting(content, now, has_changed=sighting is not None)
        _sightings[name] = sighting
    sighting.silent_s += min(now - sighting.read_at, _LONGEST_GAP_S)
    sighting.read_at = now

    if sighting.silent_s >= lease.LEASE_S:
        return Status.LAPSED
    return Status.RENEWED if sighting.has_changed else Status.UNKNOWN


def _look_at_lease(name: Path) -> Status:
    """Raises UsageError if the lease has not been readable for as long as it takes to lapse."""
    try:
        holder = lease.read_holder(name)
    except PermissionError:
        holder = None  # it is another user's, and only the locks can tell
    except OSError as error:
        # An error is neither a renewal nor silence, so it is timed apart, and the silence starts again.
        if name in _sightings:
            _sightings[name].silent_s = 0.0
        if _note(name.parent, "unreadable") is Status.LAPSED:
            raise UsageError(f"{name.parent} cannot be read: {error.strerror}", "check its file system") from error
        return Status.UNKNOWN
    _sightings.pop(name.parent, None)

    status = _note(name, holder)
    if holder is None or holder.has_released:
        return Status.FREE
    if holder.process is not None and holder.is_on_this_machine:
        if holder.process.pid == os.getpid():
            return Status.FREE
        return Status.RENEWED if is_alive(holder.process) else Status.LAPSED
    return status


def _last_holder(name: Path | None) -> Holder | None:
    sighting = _sightings.get(name) if name is not None else None
    return sighting.content if sighting is not None and isinstance(sighting.content, Holder) else None


def _journal_lease(folder: RunFolder) -> Path:
    return folder.journal.with_name(f"{folder.journal.name}.lease")


def _look_at_journal(folder: RunFolder) -> Status:
    """The coordinator has a lease too. It may outlive its supervisor, and runs of release 0.8.0 have no other."""
    path = _journal_lease(folder)
    try:
        return _note(path, path.read_text(errors="replace"))
    except OSError:
        _sightings.pop(path, None)
        return Status.FREE  # the next coordinator still has to acquire it


def _look(folder: RunFolder, names: LeaseNames) -> Status:
    statuses = [_look_at_lease(name) for name in names.all]
    holder = _last_holder(names.of_run)
    # A coordinator on this machine is asked directly, and replaced if it does not answer.
    if names.of_run is not None and not (holder is not None and holder.is_on_this_machine):
        statuses.append(_look_at_journal(folder))
    return max(statuses, default=Status.FREE)


def _is_locked(folder: RunFolder, names: LeaseNames) -> bool:
    """Whether the run's supervisor holds its lock, or else a command that has adopted the run. Call `_look` first."""
    if is_supervised(folder):
        return True
    holder = _last_holder(names.of_checkpoints)
    if names.of_checkpoints is None or holder is None or holder.has_released or holder.is_on_this_machine:
        return False
    # Commands of other runs may hold this lock too, so it counts only for a holder that the run does not know.
    if holder.host == read_supervisor(folder)["host"]:
        return False
    try:
        handle = os.open(names.of_checkpoints.with_name(COMMAND_LOCK), os.O_RDWR | os.O_CLOEXEC)
    except OSError:
        return False
    try:
        fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    finally:
        locks.close(handle)
    return False


def is_in_use(folder: RunFolder, checkpoint_dir: str | None = None) -> bool:
    """Whether a launch is known to hold the run. A first look cannot show a renewal; see `wait_until_known`."""
    names = LeaseNames.of(folder, checkpoint_dir)
    status = _look(folder, names)
    if status is Status.LAPSED:
        return _is_locked(folder, names)
    return status is Status.RENEWED or is_supervised(folder)


def coordinator_answers(folder: RunFolder) -> bool:
    """Whether the run's coordinator answers. One on a dead machine is asked only once, as each request times out."""
    is_known_dead = folder in _unanswered and _look(folder, LeaseNames.of(folder)) <= Status.LAPSED
    return not is_known_dead and coordinator_responds(folder)


def has_lease(folder: RunFolder, checkpoint_dir: str) -> bool:
    """Whether a launch has taken one of the run's leases, and has not released it."""
    return _look(folder, LeaseNames.of(folder, checkpoint_dir)) is not Status.FREE


# Waiting


def wait_until_known(folder: RunFolder, checkpoint_dir: str | None = None) -> None:
    """Wait until `is_in_use` can be trusted: for a renewal or a lapse, and after a lapse for a lingering lock."""
    names = LeaseNames.of(folder, checkpoint_dir)
    if _look(folder, names) is Status.FREE or runs.was_killed_by_slurm(folder):
        return
    if not coordinator_responds(folder):
        _unanswered.add(folder)
    if _watch(folder, names) is not Status.LAPSED or not _is_locked(folder, names):
        return

    say(
        f"zrun: {folder.job} shows no sign of life, but its lock is still held; waiting up to {LOCK_STAYS_S:.0f} s, "
        "because a file server keeps the locks of a lost machine for a while"
    )
    _wait_while(lambda: _look(folder, names) is Status.LAPSED and _is_locked(folder, names), LOCK_STAYS_S)
    _watch(folder, names)


def _watch(folder: RunFolder, names: LeaseNames) -> Status:
    """Wait until the status is known. The leases of the run's launches are watched too, so that they lapse with it."""
    launches = [(launch, LeaseNames.of(launch)) for launch in _unfinished_launches(folder)]
    announce_at: float | None = time.monotonic() + lease.RENEW_S + 1.0
    while (status := _look(folder, names)) is Status.UNKNOWN:
        for launch, launch_names in launches:
            _look(launch, launch_names)
        if announce_at is not None and time.monotonic() >= announce_at:
            announce_at = None
            say(f"zrun: waiting up to {lease.LEASE_S:.0f} s for a sign of life of {_describe(folder, names)}")
        time.sleep(_POLL_S)
    return status


def _unfinished_launches(folder: RunFolder) -> Iterable[RunFolder]:
    launches = (RunFolder(folder.root.parent / job) for job in read_launches(folder))
    return [launch for launch in launches if read_state(launch) not in FINAL]


def _describe(folder: RunFolder, names: LeaseNames) -> str:
    holders = filter(None, map(_last_holder, names.all))
    host = next((holder.host for holder in holders if not holder.has_released), "") or read_supervisor(folder)["host"]
    return f"{folder.job} on {host}" if host else folder.job


def _wait_while(condition: Callable[[], bool], limit_s: float) -> bool:
    """Return whether the condition has ended in time."""
    deadline = time.monotonic() + limit_s
    while condition():
        if time.monotonic() >= deadline:
            return False
        time.sleep(_POLL_S)
    return True


def wait_for_release(folder: RunFolder, checkpoint_dir: str) -> bool:
    """Wait until the run's leases are released or have lapsed. Return False if their holder goes on."""
    names = LeaseNames.of(folder, checkpoint_dir)
    if _watch(folder, names) is not Status.RENEWED:
        return True
    say(f"zrun: waiting up to {LOCK_STAYS_S:.0f} s for {_describe(folder, names)} to end")
    return _wait_while(lambda: _look(folder, names) > Status.LAPSED, LOCK_STAYS_S)


# Taking a run


def take_run(folder: RunFolder, checkpoint_dir: str, *, is_fenced: bool = False) -> RunLease:
    """Take the run's leases once its previous launch has ended. Call it before changing any of the run's files.

    `is_fenced` means that a scheduler has killed that launch, so that its leases need not lapse first.
    Raises UsageError if the run stays in use.
    """
    if not wait_for_end(folder):
        raise UsageError(f"the previous supervisor of {folder.job} is still running", f"see {folder.supervisor_log}")

    names = LeaseNames.of(folder, checkpoint_dir)
    hint = f"stop it there with `zrun stop {folder.job}`"
    if is_fenced:
        _look(folder, names)
    elif not wait_for_release(folder, checkpoint_dir):
        raise UsageError(f"{_describe(folder, names)} is still running", hint)
    elif names.all and not _wait_while(lambda: is_in_use(folder, checkpoint_dir), LOCK_STAYS_S):
        raise UsageError(f"{_describe(folder, names)} still holds its lock", hint)

    try:
        taken = _succeed(folder, names)
    except FileExistsError:
        raise UsageError(f"another launch has just taken {folder.job}", "only one can train on a run") from None
    except OSError as error:
        why = f"cannot take the lease of {folder.job} in {folder.root}: {error.strerror}"
        raise UsageError(why, "make that directory writable") from error
    _free_launches(folder, checkpoint_dir)
    return taken


def _succeed(folder: RunFolder, names: LeaseNames) -> RunLease:
    """Take the leases from the holders that were last seen. Raises OSError."""
    taken = RunLease.take(names, {name: _last_holder(name) for name in names.all})
    taken.keep()
    if names.of_run is not None and _look_at_journal(folder) is Status.LAPSED:
        _journal_lease(folder).unlink(missing_ok=True)  # or the new coordinator would watch it for as long again
    return taken


def _free_launches(folder: RunFolder, checkpoint_dir: str) -> None:
    """Release the leases that have lapsed with the command's. Each launch is a new process, and would wait again."""
    for launch in _unfinished_launches(folder):
        names = LeaseNames.of(launch)
        if names.of_checkpoints is not None and not names.of_checkpoints.is_relative_to(checkpoint_dir):
            names = LeaseNames(names.of_run, None)  # the run may be a copy, which must not write into its original
        was_watched = any(name in _sightings for name in names.all)
        if was_watched and _watch(launch, names) is Status.LAPSED and not _is_locked(launch, names):
            with suppress(OSError):  # the launch then waits for itself
                _succeed(launch, names).release()
