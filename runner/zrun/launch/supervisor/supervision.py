"""Keeps a run's coordinator and agent running until the job is final, whether they are processes or services.

This is the supervisor's loop. In main.py, its two *children* are processes. In guest.py, they are *services*:
connections to another job's coordinator and agent. The *viewer* is the `zrun` command that shows the job in a terminal.
"""

import os
import signal
import socket
import time
from abc import ABC, abstractmethod
from contextlib import suppress
from pathlib import Path
from typing import Final, Generic, TypeVar
from urllib.parse import urlsplit

from zrun.client.stored import read_coordinator, read_state
from zrun.core.host import atomic_files, deleted_files
from zrun.core.host.procfs import read_start_time
from zrun.core.release import stamp
from zrun.core.run_dir import RunFolder
from zrun.core.states import FINAL, OVER_UNWRITTEN
from zrun.core.storage import reads
from zrun.launch.supervisor import backend, crash_loop
from zrun.launch.supervisor.files import LaunchFiles, hold_lock, retire_token
from zrun.launch.supervisor.process import Child, children_of
from zrun.launch.supervisor.run_lease import TAKEN_OVER, RunLease
from zrun.launch.supervisor.time_limit import TimeLimitWatch

SHORT_S: Final = 5.0
"""A child that exits within this time of its start has had a *short life*.

For a crash, `crash_loop.is_early_crash` may count a longer life as short too.
"""
NEVER_CAME_UP: Final = 5
"""Give up after this many short lives in a row, if the child has never started properly."""
_MAX_SHORT_LIVES: Final = crash_loop.LIMIT
"""The higher limit for a child that has started properly before."""
AGENT_LEAVES_S: Final = 10.0
"""How long the agent gets to exit at the end, and how long it is not restarted after a deliberate exit."""
SHM: Final = Path("/dev/shm")  # noqa: S108 - the standard tmpfs mount

C = TypeVar("C", bound=Child)


class Supervision(ABC, Generic[C]):
    """Each turn collects the children's exits, starts those that are due, and waits.

    A child is started again with a growing delay. The supervision ends when the job is final and the coordinator has
    exited, or when a child cannot be kept running. Meanwhile it restores a deleted run directory, and has the job save
    before Slurm's time limit. A subclass says how children start and end.

    A child's `pid` is 0 while it is not running.
    """

    def __init__(self, folder: RunFolder, coordinator: C, agent: C, port: int) -> None:
        self.folder = folder
        self.coordinator = coordinator
        self.agent = agent
        self.children = (coordinator, agent)
        self.port = port
        self.lock_descriptors: list[int] = []
        """The open descriptors that hold supervisor.lock."""
        self.coordinator_exit_signal = signal.SIGTERM
        self.properly_started_children: set[str] = set()
        """The names of the children that have started properly at least once."""
        self.is_verdict_delivered = False
        """The viewer has received the verdict, so the coordinator need not stay up to deliver it."""

        self.failure_reason = ""
        """Why the supervision has given up, if it has."""
        self.failed_program = ""
        """The name of the child that could not be kept running."""
        self.crash_loop = ""
        """A message for the viewer while a child keeps crashing, even if it is still being restarted."""

        self._files = LaunchFiles(folder)
        self._deletion_watch = deleted_files.DeletionWatch(folder.root)
        self._restored = False
        """The run directory was deleted, and has been created again."""
        self._is_taken_over = False
        self._lease_warning = ""
        self._time_limit = TimeLimitWatch(folder, self.log)
        # A write to this pipe interrupts `wait`.
        self._wakeup_read_fd, self._wakeup_write_fd = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)

    @abstractmethod
    def log(self, text: str) -> None:
        """Append a line to supervisor.log."""

    @abstractmethod
    def start_child(self, child: C) -> None:
        """Set the child's `pid`, or its `next_start_at` for another try. Raises OSError."""

    @abstractmethod
    def collect_exits(self, now: float) -> None:
        """Call `_handle_child_exit` for each child that has ended."""

    @abstractmethod
    def wait(self, until: float) -> None:
        """Wait for an event, at most until that monotonic time."""

    @abstractmethod
    def end(self) -> None:
        """End the children, and whatever they have left."""

    def supervise(self) -> int:
        """Return 0 when the job is final, 1 if a program cannot be kept running, or TAKEN_OVER."""
        lease = RunLease.inherit(self.folder)
        lease.keep(self._wake)
        while True:
            if lease.lost.is_set():
                return self._give_way(lease)
            if lease.warning != self._lease_warning:
                self._lease_warning = lease.warning
                self.log(self._lease_warning)
                self._write_state()
            now = time.monotonic()
            self._restore_folder(now)
            self.collect_exits(now)
            if self._over(now):
                break
            self._start_due(now)
            if now >= self._time_limit.due:
                self._time_limit.look()
            start_times = [child.next_start_at for child in self.children if not child.pid]
            self.wait(min(*start_times, self._deletion_watch.due_at, self._time_limit.due))

        if self.failure_reason:
            self.log(self.failure_reason)
        self.end()
        if not self.failure_reason:
            retire_token(self.folder)
        self._write_state()
        lease.release()
        return 1 if self.failure_reason else 0

    def _wake(self) -> None:
        """Interrupt `wait`, from any thread."""
        with suppress(OSError):
            os.write(self._wakeup_write_fd, b"!")

    def _give_way(self, lease: RunLease) -> int:
        """End the job without a save, which could replace newer work of the launch that has the run now."""
        self._is_taken_over = True
        for child in self.children:
            child.signal(signal.SIGKILL)  # the shim then kills the ranks
        self.log("another launch has taken the run; ending this one")
        self.end()
        lease.release()
        return TAKEN_OVER

    def _start_due(self, now: float) -> None:
        for child in self.children:
            if child.pid or now < child.next_start_at:
                continue
            if deleted_files.is_missing(self.folder.root):
                continue  # a child needs the run directory, which `_restore_folder` must first create again
            try:
                self.start_child(child)
            except OSError as error:
                # Raising would end the job. While ranks may be training, it is better to try again later.
                if not self._may_be_training():
                    raise
                self.log(f"cannot start the {child.name} yet: {error}")
                child.next_start_at = now + SHORT_S
            if child.pid:
                self.log(f"{child.name} is process {child.pid}")
                self._write_state()

    # --- when the supervision ends

    def _over(self, now: float) -> bool:
        """Whether the supervision ends now. Also notes a failure, and dismisses a coordinator that nobody needs."""
        self._give_up_if_hopeless(now)
        if self.failure_reason:
            return True

        if self.is_verdict_delivered and not self.agent.pid:
            self.coordinator.signal(self.coordinator_exit_signal)
        # Before its first exit, a pid of 0 only means that the coordinator has yet to be started.
        return not self.coordinator.pid and self.coordinator.exit_count > 0 and self._is_job_final()

    def _is_job_final(self) -> bool:
        """Whether the job is final and no resume is pending.

        A coordinator that cannot write verdict.json, as on a full disk, reports the end by exiting with OVER_UNWRITTEN.
        """
        has_job_ended = self.coordinator.last_exit_code == OVER_UNWRITTEN or read_state(self.folder) in FINAL
        return has_job_ended and not reads.exists(self.folder.resume_request)

    def _give_up_if_hopeless(self, now: float) -> None:
        """Set `failure_reason` in the two cases in which starting a child again cannot help."""
        if self._history_is_lost() and not self._is_job_final():
            self.failure_reason = (
                "the run directory was deleted, and the coordinator ended before it could restore its journal"
            )

        # Behind srun or ssh, a wrapper restarts the agent, and exits with GAVE_UP once it has done so too often. The
        # job then has until `next_start_at` to become final, as it may be about to finish on the other nodes.
        if (
            self.agent.last_exit_code == crash_loop.GAVE_UP
            and now >= self.agent.next_start_at
            and not self._is_job_final()
        ):
            self.failed_program = self.agent.name
            self.failure_reason = f"the agent crashed {crash_loop.LIMIT} times in a row"

    # --- after a child's exit

    def _handle_child_exit(self, child: C, code: int | None, now: float) -> None:
        """Record a child's exit and schedule its restart. Give up if it has died too often in a row."""
        if child is self.coordinator:
            self._note_coordinator_start(child)
        elif now - child.started_at >= SHORT_S or code == 0:
            # The agent has lived for a while or ended well, so it had started properly.
            self.properly_started_children.add(child.name)

        child.note_exit(code, short_s=SHORT_S, now=now)
        if child is self.agent and code in (0, crash_loop.GAVE_UP):
            child.next_start_at = now + AGENT_LEAVES_S  # a deliberate exit; the job is probably about to be final
        self.log(f"{child.name} ended with {'an unknown code' if code is None else code}")

        self._tell_viewer_of_crashes(child, code)
        self._give_up_after_short_lives(child, code)
        self._write_state()

    def _note_coordinator_start(self, child: C) -> None:
        """If the dead coordinator has published its address, it had started properly. Its restart gets the same port.

        After three failed starts, any port is allowed, because another program may have taken the old one.
        """
        published = read_coordinator(self.folder)
        if published["pid"] == child.pid:
            self.properly_started_children.add(child.name)
            self.port = urlsplit(published["address"]).port or 0
        elif child.restart_tracker.exits_since_reset >= 3:
            self.port = 0

    def _tell_viewer_of_crashes(self, child: C, code: int | None) -> None:
        """Set or clear the viewer's message. It is set at the lower limit, even if this child gets more tries."""
        if self.failure_reason or self._is_job_final():
            return
        short_lives = child.restart_tracker.exits_since_reset
        looping = short_lives >= NEVER_CAME_UP or code == crash_loop.GAVE_UP
        cause = crash_loop.last_message(child.log) or f"exit code {code}"
        self.crash_loop = f"the {child.name} keeps crashing: {cause}" if looping else ""

    def _give_up_after_short_lives(self, child: C, code: int | None) -> None:
        if child is self.coordinator and self._may_be_training():
            return  # ranks train on without their coordinator, and giving up would kill them
        short_lives = child.restart_tracker.exits_since_reset
        limit = _MAX_SHORT_LIVES if child.name in self.properly_started_children else NEVER_CAME_UP
        if short_lives >= limit and not self._is_job_final():
            self.failed_program = child.name
            self.failure_reason = f"the {child.name} died {short_lives} times in a row, last with code {code}"

    def _may_be_training(self) -> bool:
        """Whether ranks may be running, which the supervisor must not give up on.

        A local attempt has a folder in shared memory while it runs. Remote ranks cannot be seen, so they are assumed to
        run for as long as the command that started their agents has child processes.
        """
        if not self.agent.pid:
            return False
        run_backend = backend.read(self.folder)
        if run_backend.agents or run_backend.hosts:  # the agents are started through srun, or over ssh
            return bool(children_of(self.agent.pid))
        return any(reads.glob(SHM, f"zrun-{self.folder.job}-*"))

    # --- the run directory

    def _restore_folder(self, now: float) -> None:
        """Create the run directory again after the script has cleared its parent."""
        if not self._deletion_watch.is_deleted(self.folder.token, now):
            return
        try:
            self._files.restore()
            if deleted_files.is_missing(self.folder.supervisor_lock):
                self.lock_descriptors.append(hold_lock(self.folder))
        except OSError:
            return  # tried again at the next check
        self._restored = True
        self._deletion_watch.restore_own_log()
        self._write_state()

    def _history_is_lost(self) -> bool:
        """Whether the journal was deleted and no coordinator can restore it. A new one would start the job over."""
        deleted = self._restored or deleted_files.is_missing(self.folder.root)
        return deleted and not self.coordinator.pid and deleted_files.is_missing(self.folder.journal)

    def _write_state(self) -> None:
        """Write the state file, which viewers and a later supervisor read."""
        if self._is_taken_over:
            return  # it is the other launch's now
        programs = {
            child.name: {
                "pid": child.pid,
                "started": read_start_time(child.pid) if child.pid else 0,
                "deaths": child.exit_count,
                "short_lives": child.restart_tracker.exits_since_reset,
                "last_exit": child.last_exit_code,
            }
            for child in self.children
        }
        own = {"pid": os.getpid(), "started": read_start_time(os.getpid()), "host": socket.gethostname()}
        facts = {
            **own,
            **programs,
            "failed": self.failure_reason,
            "failed_program": self.failed_program,
            "crash_loop": self.crash_loop,
            "lease_warning": self._lease_warning,
        }

        try:
            atomic_files.write_json(self.folder.supervisor_state, stamp(facts))
        except OSError as error:  # a full disk must not end the supervision
            self.log(f"cannot write {self.folder.supervisor_state}: {error}")
