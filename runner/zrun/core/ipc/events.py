"""Rank events: JSON lines that a rank appends to `rank-R.notes` in the attempt's directory for its agent.

Each event is one write(2) with O_APPEND, so it is atomic and survives the rank. The rank then wakes the agent through a
datagram socket. A lost datagram only delays the read by 100 ms.

A datagram alone would be lost if the agent were dead, and a pipe could block or kill the rank.

This module lists the kinds of events, then the types of their keys, and ends with the writer and the reader. A line
looks like this:

    {"kind": "stopped-at", "at": 1767225600.0, "step": 120, "saved": true}

An *added rank* is a process that the script itself has started, as with `mp.spawn`, and that zrun takes in as a rank.
"""

import json
import os
import socket
import time
from pathlib import Path
from typing import Any, TypedDict

from zrun.core import env
from zrun.core.batches.bad_samples import FailedRead
from zrun.core.batches.step_data import BatchContents, EpochPlace
from zrun.core.compat import StrEnum
from zrun.core.diagnosis.failure import OwnError
from zrun.core.diagnosis.measurements import Measurements
from zrun.core.errors import OptionConflict
from zrun.core.host.private_files import identify_file, open_append
from zrun.core.lenient_json import parse_objects
from zrun.core.strings.text import escape_surrogates


class RankEventKind(StrEnum):
    """The event types. Most descriptions begin with the event's keys, whose types are in RankEventFields."""

    STARTED = "started"
    """pid, python, torch (absent until known), argv, executable, search_path."""
    JOINED = "joined"
    """pid, index, size: a process of a job with one rank is to be rank `index` of `size`.

    `path` names its heartbeat block, unless the process is the script itself. `rendezvous` is where its group has met,
    or null if the process runs the whole script, as Lightning's ranks do. The events of a group's rank are in the
    script's file, with its pid in `sender`.
    """
    LEFT_GROUP = "left-group"
    """The process has destroyed that group."""
    CHILD_EXITED = "child-exited"
    """pid, exit_code (negative for a signal): its parent has reaped an added rank."""
    SIGNAL_SENT = "signal-sent"
    """pid (0 for several processes), name, sender: a process of the script is about to signal an added rank."""
    COMMAND_STARTED = "command-started"
    """waits (bool, for its end): a process of the script, other than an added rank, is starting a command."""
    SESSION = "session"
    """resumed_step (0 if none), tier, checkpoint (path or null), total_steps (int or null), and skipped, a list of
    {path, reason} for skipped checkpoints. seconds is the duration of the restore, if it was measured.
    """
    ERROR_REPORT = "last-words"
    """The Failure fields that the rank knows, and `final`, which is false while the script is still unwinding.

    The fields are exception, message, where, traceback, step, batch, phase, collective and exit_code. `at` is when the
    exception was first seen. `reached` is the heartbeat's step at that time, which may already be the next.
    """
    EVIDENCE = "evidence"
    """measurements: what the rank's Failure is to include, should it end without an ERROR_REPORT."""
    SYNCHRONIZED = "synchronized"
    """step, device_step, step_data, data: what the report of a device error in this step would say about it."""
    LEAVING = "leaving"
    """The last reported exception is certain to end the script, whatever its cleanup code does."""
    CAUGHT = "caught"
    """The last reported exception is in an except clause, so the script may continue."""
    HANDLED = "handled"
    """The last reported exception was handled and the script continues."""
    THREAD_ENDED = "thread-ended"
    """The keys of ERROR_REPORT, and thread (its name): an exception ended a thread other than the main one."""
    SAVE_REQUESTED = "save-requested"
    """step, batch, waited_s (time blocked by the previous save). Written by rank 0 before anything is on disk."""
    CHECKPOINT = "checkpoint"
    """Written by rank 0 once a checkpoint is durable.

    Keys: step, batch, path, bytes, seconds (from request to commit), blocked_s (time blocked by the copy), pruned
    (steps that were then deleted).
    """
    SCRIPT_SAVED = "script-saved"
    """Written by rank 0: the fields of ScriptSave in wire/report.py, with `next_s` as seconds."""
    SAVE_FOUND = "save-found"
    """Like SCRIPT_SAVED, for a save that looks complete, but that no step has followed. It counts only if the attempt
    is killed. Without a path, it withdraws the last one.
    """
    PROTECTION = "protection"
    """Written by rank 0: who saves the training, and how well it would resume (Protection in wire/report.py)."""
    PRUNED = "pruned"
    """pruned: the steps of checkpoints that are being deleted without a save."""
    DISPOSABLE = "disposable"
    """pruned: the steps of the checkpoints to delete if the job succeeds. It replaces the previous list."""
    SAVE_FAILED = "save-failed"
    """step, error, path, disk_full (bool)."""
    HOLDS = "holds"
    """The rank takes snapshots from now on. After a fault, the agent may ask it to finish one, and await HELD."""
    HELD = "held"
    """The rank has no snapshot under way, after a fault or at the end of its training."""
    STOPPED_AT = "stopped-at"
    """step: the safe point at which this rank obeyed a stop request; saved (bool)."""
    QUARANTINED = "quarantined"
    """step, batch: a batch was skipped as ordered."""
    GROUP = "group"
    """code, name, timeout_s (0 if unknown): a process group that this rank belongs to."""
    GROUP_ARGUMENTS = "group-arguments"
    """arguments: how the rank and size of a call of `init_process_group` differ from the launcher's, or ""."""
    SHARDED_MODULE = "sharded-module"
    """index, name: the heartbeat marks the collectives of this FSDP module with this number."""
    PIPELINE_STAGE = "pipeline-stage"
    """index: a pipeline stage that this rank runs."""
    MEASURED = "measured"
    """Measurements of the first steps, with the fields in core/ipc/first_steps.py."""
    BOUND = "bound"
    """inode: the script is binding a stream socket."""
    APPENDS = "appends"
    """path, size (so far), emptied (by this rank, earlier): the script is opening a data file for appending."""
    WARNING = "warning"
    """message."""
    RESUME_RISK = "resume-risk"
    """code, what, hint: a reason why a resumed job may differ from an uninterrupted one."""
    WEIGHTS_CHECKED = "weights-checked"
    """equal (bool): after a resume, this rank's weights were compared with those at the save."""
    STATE_CHECKED = "state-checked"
    """part (optimizer or data): after a resume, it agrees with the save. A difference is a RESUME_RISK."""
    BAD_LOSS = "bad-loss"
    """step, name, value, lasts_after: a loss is not finite; see wire/metrics.py."""
    LOSS_COURSE = "loss-course"
    """step, finite: whether the loss is finite at this step, after a BAD_LOSS."""
    HEALTHY_SAVE = "healthy-save"
    """step, path: where the script's last save before a BAD_LOSS is now."""
    FINISHED = "finished"
    """The script ended by itself; exit_code."""


class RankEventFields(TypedDict, total=False):
    """The type of each key that a rank writes, except those of MEASURED. They are stored, so they must not change."""

    at: float
    step: int | None
    batch: str | None
    path: str
    bytes: int
    seconds: float
    message: str | None
    code: str | int
    exit_code: int | None
    handles_signals: bool
    # The process
    pid: int
    sender: int
    waits: bool
    python: str
    argv: list[str]
    executable: str
    search_path: list[str]
    inode: int
    size: int
    emptied: bool
    # Resuming, saving and stopping
    resumed_step: int
    total_steps: int | None
    tier: str | None
    checkpoint: str | None
    skipped: list[dict[str, str]]
    what: str
    hint: str
    waited_s: float
    blocked_s: float
    pruned: list[int]
    error: str
    disk_full: bool
    saved: bool
    obeys: bool
    resumable: bool
    how: str
    arguments: str
    setting: str
    lacks: str
    is_export: bool
    lead: int | None
    ranks: int
    expendable_steps: int
    origin: str
    saver: str
    loop: str
    has_loaded: bool | None
    has_save_to_pass: bool
    stop_reason: str
    reread_s: int
    missing: list[str]
    global_batches: list[int]
    equal: bool
    part: str
    # Errors
    final: bool
    exception: str | None
    where: str | None
    traceback: str | None
    phase: str
    reached: int | None
    after_step: int
    is_after_update: bool
    in_first_step: bool
    idle_after_step: int | None
    has_nan_weights: bool
    collective: str | None
    device_step: int | None
    boundary: int | None
    measurements: Measurements
    sample: str
    failed_read: FailedRead | None
    step_data: str | None
    data: BatchContents | None
    epoch: EpochPlace | None
    in_worker: bool
    outage: str | None
    own_error: OwnError | None
    thread: str
    failed_ranks: list[int]
    changed_keys: list[str]
    conflict: OptionConflict | None
    file_without_space: str
    written_folders: list[str]
    # Losses
    value: str
    lasts_after: int | None
    finite: bool
    # Groups and stages
    name: str
    rendezvous: str | None
    whole: bool
    timeout_s: float
    limit_s: float
    libraries: list[str]
    index: int


class RankEvent(RankEventFields, total=False):
    """An event as the agent reads it. `kind` may be unknown to this version."""

    kind: str
    # Added by the agent to an error report
    oom: bool
    full_disks: list[str]
    shortages: Any


# The files that tell added ranks that they have been taken in


def admission_path(spool_dir: Path, pid: int) -> Path:
    """Return the file that a process waits for after writing JOINED. The shim creates it once it is ready."""
    return spool_dir / f"admitted-{pid}"


def spawned_group_path(spool_dir: Path) -> Path:
    return spool_dir / "admitted-group"


def has_spawned_group() -> bool:
    """In a process of the job: whether the agent has taken in a whole group of the script's own ranks."""
    folder = env.get(env.SPOOL_DIR)
    return bool(folder) and spawned_group_path(Path(folder)).exists()


class RankEventWriter:
    """Appends a rank's events and wakes its agent. Once it is open, it never raises into the user's code."""

    def __init__(self, path: Path, wake: Path | None = None) -> None:
        self.path = path
        self._wake = str(wake) if wake else None
        self._is_closed = False
        self._open()

    def _open(self) -> None:
        self._fd = open_append(self.path)
        self._file_identity = identify_file(self._fd)
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK)

    def write(self, kind: RankEventKind, **fields: Any) -> None:
        """Append one event, with the current Unix time in `at`. A closed writer drops it."""
        if self._is_closed:
            return
        line = json.dumps({"kind": kind.value, "at": time.time(), **escape_surrogates(fields)}, default=str) + "\n"
        try:
            if identify_file(self._fd) != self._file_identity:  # the script has closed it, and may have reused it
                # The socket's number may be the script's by now too, so let go of the socket without closing it.
                self._socket.detach()
                self._open()
            os.write(self._fd, line.encode("utf-8", "backslashreplace"))
        except OSError:
            return  # a full disk must not end training; the agent sees the rank's death itself
        self.wake_agent()

    def close(self) -> None:
        """Close the descriptors. A rank does not need to call this."""
        self._is_closed = True
        os.close(self._fd)
        self._socket.close()

    def forget(self) -> None:
        """Release the descriptors in a forked child, to avoid a ResourceWarning."""
        if identify_file(self._fd) == self._file_identity:
            self.close()
        else:  # the script has reused the descriptors
            self._socket.detach()

    def wake_agent(self) -> None:
        """Wake the agent. If the datagram is lost, the agent's next poll finds the event."""
        if self._wake is None:
            return
        try:
            self._socket.sendto(b"!", self._wake)
        except OSError:
            pass


class RankEventReader:
    """Reads a rank's events in the agent, returning each complete line once."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._offset = 0

    def read(self) -> list[dict[str, Any]]:
        """Return the events since the last call. Lines that are not JSON objects are dropped."""
        try:
            if self._path.stat().st_size == self._offset:
                return []
            with self._path.open("rb") as file:
                file.seek(self._offset)
                data = file.read()
        except FileNotFoundError:
            return []
        complete_lines = data[: data.rfind(b"\n") + 1]
        self._offset += len(complete_lines)
        return [escape_surrogates(event) for event in parse_objects(complete_lines.splitlines())]
