"""The per-user index of launched runs, `$XDG_STATE_HOME/zrun/runs.jsonl`, which commands use to find jobs.

An embedded coordinator's address and token are not stored here; they are read from the run directory.
"""

import errno
import fcntl
import json
import os
import time
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

from zrun.core import env, stdio
from zrun.core.host import atomic_files, locks
from zrun.core.host.procfs import read_or_empty
from zrun.core.release import stamp
from zrun.core.storage import reads

_TRIES: Final = 1000
_TYPICAL_LINE_BYTES: Final = 150
_LONGEST: Final = 2000
"""Approximate line count above which runs whose directory was deleted are dropped."""


@dataclass(frozen=True, slots=True)
class RunEntry:
    """A registered run. `started` is Unix time; `coordinator` is set only for a standalone coordinator."""

    job: str
    name: str
    dir: str
    started: float
    coordinator: str = ""
    host: str = ""
    """If zrun has taken over this launch from a command that is itself a job, that job's id. It is not a host name."""

    @property
    def folder(self) -> Path:
        return Path(self.dir)


def registry_path() -> Path:
    return state_folder() / "runs.jsonl"


def state_folder() -> Path:
    """Return zrun's directory under XDG_STATE_HOME, or under ~/.local/state if that is unset or relative."""
    state = Path(env.get("XDG_STATE_HOME"))
    if not state.is_absolute():
        try:
            state = Path.home() / ".local" / "state"
        except RuntimeError:  # no passwd entry and no HOME, so there is no state directory
            state = Path(os.devnull)
    return state / "zrun"


def register(job: str, name: str, folder: Path, *, coordinator: str = "", host: str = "") -> None:
    """Register a run. A resumed run is registered again, which makes it the newest.

    Only warns if the registry is not writable, as in many containers, because the job does not need it.
    """
    path = registry_path()
    try:
        _append_entry(path, asdict(RunEntry(job, name, str(folder), time.time(), coordinator, host)))
    except OSError as error:
        stdio.say(
            f"zrun: warning: {path} cannot be written ({error.strerror}), so `zrun status` and the other commands "
            f"find {job} only in ./runs or by its path; set XDG_STATE_HOME to a writable directory"
        )


def unregister(job: str) -> None:
    """Withdraw a deleted run. One with a standalone coordinator would stay listed without its directory."""
    path = registry_path()
    try:
        _append_entry(path, {"job": job, "removed": True})
    except OSError as error:
        stdio.say(f"zrun: warning: {path} cannot be written ({error.strerror}), so `zrun ls` may still list {job}")


def _append_entry(path: Path, entry: dict[str, object]) -> None:
    """Append an entry, and try again whenever another process has replaced the file by compacting it."""
    path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    line = json.dumps(stamp(entry)) + "\n"
    for _ in range(_TRIES):
        try:
            if _append(path, line.encode()):
                return
        except OSError as error:
            if error.errno != errno.ESTALE:  # NFS: another machine has compacted the file
                raise
    raise OSError(errno.ESTALE, os.strerror(errno.ESTALE))


def _append(path: Path, line: bytes) -> bool:
    """Append a line. Return False if compaction replaced the file between opening and locking it."""
    handle = os.open(path, os.O_RDWR | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)
    with os.fdopen(handle, "wb", buffering=0) as file:
        try:
            locks.lock(handle, fcntl.LOCK_EX, path)  # O_APPEND alone is not atomic on NFS
        except locks.NoLocksError:
            # This file system has no locks. Skip the compaction, which could then drop another launch's line.
            file.write(line)
            return True
        if not reads.exists(path) or path.stat().st_ino != os.fstat(handle).st_ino:
            return False
        file.write(line)
        if file.tell() > _LONGEST * _TYPICAL_LINE_BYTES:
            _compact(path)
        return True


def _compact(path: Path) -> None:
    """Drop duplicate and deleted runs. The caller must hold the lock."""
    kept = [json.dumps(stamp(asdict(entry))) for entry in reversed(list_runs())]
    atomic_files.write_bytes(path, ("\n".join(kept) + "\n").encode())


def list_runs() -> list[RunEntry]:
    """Return the runs that are remote or not known to be deleted, newest first, without duplicates.

    One whose directory cannot be read stays listed, so that it fails only the commands that act on it.
    """
    entries: dict[str, RunEntry] = {}
    removed: set[str] = set()
    for line in reversed(read_or_empty(registry_path()).splitlines()):
        try:
            fields = json.loads(line)
            if fields.get("removed"):
                removed.add(str(fields["job"]))
                continue
            entry = RunEntry(
                str(fields["job"]),
                str(fields["name"]),
                str(fields["dir"]),
                float(fields["started"]),
                str(fields.get("coordinator", "")),
                str(fields.get("host", "")),
            )
        except (ValueError, KeyError, TypeError, AttributeError):
            continue  # a line truncated by a crash
        is_remote = bool(entry.coordinator) and entry.job not in removed
        if entry.job not in entries and (is_remote or reads.may_exist(entry.folder)):
            entries[entry.job] = entry
    return list(entries.values())
