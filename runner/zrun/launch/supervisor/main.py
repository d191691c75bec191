"""Restarts a run's coordinator and agent until the job reaches a final state.

Run as `python -m zrun.launch.supervisor.main RUN_DIR`; holds RUN_DIR/supervisor.lock while it runs. If the supervisor
dies, the coordinator and agent keep running, and start another (replacement.py).
"""

import contextlib
import fcntl
import os
import select
import signal
import socket
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from zrun.client.lookup import Target
from zrun.client.stored import read_coordinator, read_state, read_supervisor
from zrun.core.errors import UsageError, ZrunError
from zrun.core.host import atomic_files, deleted_files, locks, private_files
from zrun.core.host.procfs import Proc, ProcessStat, read_start_time, read_stat
from zrun.core.host.syscalls import send
from zrun.core.interpreters import own_command
from zrun.core.ipc import descriptors
from zrun.core.run_dir import RunFolder
from zrun.core.states import FINAL, OVER_UNWRITTEN
from zrun.formats.logs.process_log import BestEffortLogger, log_line
from zrun.launch.supervisor import backend, crash_loop, slurm_job
from zrun.launch.supervisor.process import Child, become_subreaper, children_of, kill_session, reap
from zrun.launch.supervisor.time_limit import TimeLimitWatch
from zrun.launch.supervisor.waking import Waker

SHORT_S: Final = 5.0
"""An exit within this time of the start counts as a failed start."""
NEVER_CAME_UP: Final = 5
"""Give up after this many failed starts of a program that never came up."""
FLAPPING: Final = crash_loop.LIMIT
"""The same limit for a program that did come up. Not applied to the coordinator while ranks are running."""
AGENT_LEAVES_S: Final = 10.0
ORPHANS_S: Final = 15.0
LOCK_S: Final = 3.0
ADOPTED_POLL_S: Final = 0.1
REPLACES: Final = "--replaces"
"""The argument of a supervisor that takes the place of a dead one within the same launch."""
SHM: Final = Path("/dev/shm")  # noqa: S108 - the standard tmpfs mount

Command = Callable[[], list[str]]


class LaunchFiles:
    """Keeps the files that a launch wrote, and writes them again if the run directory is deleted.

    The coordinator restores its own files once the token is back, so the token is written last.
    """

    def __init__(self, folder: RunFolder) -> None:
        self._folder = folder
        self._contents: dict[Path, bytes] = {}
        paths = (folder.gitignore, folder.job_yaml, folder.spec_json, folder.plan, folder.slurm_job)
        for path in (*paths, backend.backend_path(folder), folder.token):
            with contextlib.suppress(OSError):  # not every launch writes them all
                self._contents[path] = path.read_bytes()

    def restore(self) -> None:
        """Raises OSError, also if the whole project was deleted, which must stay deleted."""
        self._folder.root.parent.parent.stat()
        private_files.make_folder(self._folder.root)
        for path, data in self._contents.items():
            if not path.exists():
                atomic_files.write_bytes(path, data)


def living_children(folder: RunFolder) -> dict[str, ProcessStat]:
    """The coordinator and the agent that the last supervisor started, if they still run on this machine."""
    last = read_supervisor(folder)
    if last["host"] != socket.gethostname():
        return {}
    found = {}
    for name, child in (("coordinator", last["coordinator"]), ("agent", last["agent"])):
        if (stat := read_stat(child["pid"])) and stat.alive and stat.started == child["started"]:
            found[name] = stat
    return found


def resume_path(folder: RunFolder) -> Path:
    """Return the resume request file, which the next coordinator journals as a `resume` command and removes."""
    return folder.root / "resume.json"


def log_path(folder: RunFolder, program: str) -> Path:
    return folder.root / f"{program}.log"


class Supervisor:
    """Supervises a coordinator and an agent. The `*_command` callables build the command line for each start."""

    def __init__(
        self,
        folder: RunFolder,
        coordinator_command: Callable[[int], list[str]],
        agent_command: Command,
        port: int = 0,
        *,
        term_stops: bool = False,
        replaces: bool = False,
    ) -> None:
        self.folder = folder
        self.replaces = replaces
        self.port = port
        self.on_term = "" if term_stops else "preempt"  # under Slurm, it depends on the reason
        self.ends_coordinator = signal.SIGINT if term_stops else signal.SIGTERM
        self.coordinator_command = coordinator_command
        self.agent_command = agent_command
        self.coordinator = Child("coordinator", log_path(folder, "coordinator"))
        self.agent = Child("agent", log_path(folder, "agent"))
        self.came_up: set[str] = set()
        self.preempt_due: float | None = None
        self.hurry = False
        self.failed = ""
        self.failed_program = ""
        self.crash_loop = ""
        self._files, self._deletion = LaunchFiles(folder), deleted_files.DeletionWatch(folder.root)
        self._restored = False
        self._time_limit = TimeLimitWatch(folder, log)
        self._waker = Waker()
        self._woken, self._wake = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)

    def run(self) -> int:
        """Return 0 when the job is final, or 1 if a program cannot be kept running."""
        self._listen()
        become_subreaper()
        self._take_over()
        while True:
            now = time.monotonic()
            self._restore_folder(now)
            self._reap_children(now)
            if self._over(now):
                return self._end()
            self._start_due(now)
            self._request_preempt(now)
            self._wake_children(now)
            if now >= self._time_limit.due:
                self._time_limit.look()
            self._sleep(time.monotonic())

    # --- events

    def _listen(self) -> None:
        """Handle SIGTERM by preempting or stopping the job.

        Signals meant for the viewer get empty handlers, because ranks would inherit SIG_IGN.
        """
        signal.set_wakeup_fd(self._wake, warn_on_full_buffer=False)
        for number in (signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2, signal.SIGCHLD):
            signal.signal(number, lambda *_: None)
            signal.siginterrupt(number, False)  # in a drill, even mkdir and rename can be interrupted
        signal.signal(signal.SIGTERM, lambda *_: self._on_term())

    def _on_term(self) -> None:
        if self._final():
            self.hurry = True
        elif self.preempt_due is None:
            self.preempt_due = 0.0

    def _final(self) -> bool:
        """Whether the job is final and no resume is pending.

        On a full disk, the coordinator's exit code replaces verdict.json.
        """
        over = self.coordinator.last_exit == OVER_UNWRITTEN or read_state(self.folder) in FINAL
        return over and not resume_path(self.folder).exists()

    def _reap_children(self, now: float) -> None:
        for pid, code in reap():
            for child in (self.coordinator, self.agent):
                if child.pid == pid:
                    self._died(child, code, now)
        for child in (self.coordinator, self.agent):
            if child.adopted_gone():
                self._died(child, None, now)

    def _died(self, child: Child, code: int | None, now: float) -> None:
        if child is self.coordinator:
            self._learn_port(child)
        elif now - child.born >= SHORT_S or code == 0:
            self.came_up.add(child.name)
        child.died(code, short_s=SHORT_S, now=now)
        if child is self.agent and code in (0, crash_loop.GAVE_UP):
            child.not_before = now + AGENT_LEAVES_S  # a deliberate exit; the job is probably about to be final
        log(f"{child.name} ended with {'an unknown code' if code is None else code}")
        limit = FLAPPING if child.name in self.came_up else NEVER_CAME_UP
        if not self.failed and not self._final():
            looping = child.restarts.streak >= NEVER_CAME_UP or code == crash_loop.GAVE_UP
            cause = crash_loop.last_message(child.log) or f"exit code {code}"
            self.crash_loop = f"the {child.name} keeps crashing: {cause}" if looping else ""
        training = child is self.coordinator and self._may_be_training()
        if child.restarts.streak >= limit and not training and not self._final():
            self.failed_program = child.name
            self.failed = f"the {child.name} died {child.restarts.streak} times in a row, last with code {code}"
        self._write_state()

    def _may_be_training(self) -> bool:
        """A local attempt has a folder in shared memory while it runs. Ranks behind srun or ssh cannot be seen."""
        if not self.agent.pid:
            return False
        way = backend.read(self.folder)
        if way.agents or way.hosts:
            return bool(children_of(self.agent.pid))
        return any(SHM.glob(f"zrun-{self.folder.job}-*"))

    def _learn_port(self, child: Child) -> None:
        """Remember the coordinator's port for its restart. After three failed starts, allow any port."""
        found = read_coordinator(self.folder)
        if found["pid"] == child.pid:
            self.came_up.add(child.name)
            self.port = urlsplit(found["address"]).port or 0
        elif child.restarts.streak >= 3:
            self.port = 0

    # --- actions

    def _take_over(self) -> None:
        """Adopt what a dead supervisor has left. A new launch kills the old coordinator, which has not answered it."""
        for name, old in living_children(self.folder).items():
            child = self.coordinator if name == self.coordinator.name else self.agent
            if child is self.coordinator and not self.replaces:
                send(old.pid, signal.SIGKILL, old.started)
            elif child.adopt(old.pid):
                log(f"adopted {name} {old.pid}")
        if self.replaces:
            log("replacing a supervisor that has died")
            self.port = urlsplit(read_coordinator(self.folder)["address"]).port or 0
            self._write_state()

    def _wake_children(self, now: float) -> None:
        running = [Proc(child.pid, child.started) for child in (self.coordinator, self.agent) if child.pid]
        for process in self._waker.look(running, now):
            log(f"continued process {process.pid}, which had been stopped for a minute")

    def _restore_folder(self, now: float) -> None:
        """Create the run directory again after the script has cleared its parent."""
        if not self._deletion.is_deleted(self.folder.token, now):
            return
        try:
            self._files.restore()
            if deleted_files.is_missing(self.folder.supervisor_lock):
                hold_lock(self.folder)
        except OSError:
            return  # tried again at the next check
        self._restored = True
        self._deletion.restore_own_log()
        self._write_state()

    def _history_is_lost(self) -> bool:
        """Without its journal, a new coordinator would run the job again from the start."""
        deleted = self._restored or deleted_files.is_missing(self.folder.root)
        return deleted and not self.coordinator.pid and deleted_files.is_missing(self.folder.journal)

    def _over(self, now: float) -> bool:
        if self._history_is_lost() and not self._final():
            self.failed = "the run directory was deleted, and the coordinator ended before it could restore its journal"
        if self.agent.last_exit == crash_loop.GAVE_UP and now >= self.agent.not_before and not self._final():
            self.failed_program = self.agent.name
            self.failed = f"the agent crashed {crash_loop.LIMIT} times in a row"
        if self.failed:
            return True
        if self.hurry and not self.agent.pid:  # the viewer already has the verdict
            self.coordinator.signal(self.ends_coordinator)
        return not self.coordinator.pid and self.coordinator.deaths > 0 and self._final()

    def _start_due(self, now: float) -> None:
        for child in (self.coordinator, self.agent):
            if child.pid or now < child.not_before or deleted_files.is_missing(self.folder.root):
                continue
            argv = self.coordinator_command(self.port) if child is self.coordinator else self.agent_command()
            try:
                child.start(argv, self.folder.root)
            except OSError as error:
                if not self._may_be_training():
                    raise
                log(f"cannot start the {child.name} yet: {error}")
                child.not_before = now + SHORT_S
                continue
            log(f"{child.name} is process {child.pid}")
            self._write_state()

    def _request_preempt(self, now: float) -> None:
        """Send a pending preempt or stop request, retrying every second until the coordinator accepts it."""
        if self.preempt_due is None or now < self.preempt_due:
            return
        self.on_term = self.on_term or slurm_job.request_for_term()
        try:
            with Target(self.folder.job, "", self.folder).client(timeout_s=2.0) as client:
                client.send_command(self.folder.job, self.on_term)
            self.preempt_due = float("inf")
            log(f"asked the coordinator to {self.on_term} the job")
        except UsageError as error:
            self.preempt_due = float("inf")
            log(f"there is nothing left to {self.on_term}: {error}")
        except ZrunError as error:
            self.preempt_due = time.monotonic() + 1.0
            log(f"cannot {self.on_term} the job yet: {error}")

    def _sleep(self, now: float) -> None:
        due = [c.not_before for c in (self.coordinator, self.agent) if not c.pid]
        if self.preempt_due is not None:
            due.append(self.preempt_due)
        if self.agent.adopted or self.coordinator.adopted:
            due.append(now + ADOPTED_POLL_S)
        timeout = max(0.01, min([*due, self._deletion.due_at, self._time_limit.due, self._waker.due]) - now)
        ready, _, _ = select.select([self._woken], [], [], timeout)
        if self._woken in ready:
            os.read(self._woken, 4096)
            self._deletion.hurry()

    def _write_state(self) -> None:
        programs = {
            c.name: {
                "pid": c.pid,
                "started": read_start_time(c.pid) if c.pid else 0,
                "deaths": c.deaths,
                "short_lives": c.restarts.streak,
                "last_exit": c.last_exit,
            }
            for c in (self.coordinator, self.agent)
        }
        own = {"pid": os.getpid(), "started": read_start_time(os.getpid()), "host": socket.gethostname()}
        facts = {
            **own,
            **programs,
            "failed": self.failed,
            "failed_program": self.failed_program,
            "crash_loop": self.crash_loop,
        }
        try:
            atomic_files.write_json(self.folder.supervisor_state, facts)
        except OSError as error:
            log(f"cannot write {self.folder.supervisor_state}: {error}")  # a full disk must not end the supervision

    # --- shutdown

    def _end(self) -> int:
        """Send the agent SIGTERM, kill its session after a grace period, then kill remaining orphans."""
        if self.failed:
            log(self.failed)
            self.coordinator.signal(self.ends_coordinator)
        self.agent.signal(signal.SIGTERM)
        session, coordinator = (self.agent.pid, self.agent.started), self.coordinator
        if not self._wait_until(lambda: not self.agent.pid and not self.coordinator.pid, AGENT_LEAVES_S):
            for pid, started in (session, (coordinator.pid, coordinator.started)):
                if pid:
                    kill_session(pid, started)
        if not self._wait_until(lambda: not children_of(os.getpid()), ORPHANS_S):
            for pid in children_of(os.getpid()):
                send(pid, signal.SIGKILL)
        self._write_state()
        return 1 if self.failed else 0

    def _wait_until(self, done: Callable[[], bool], within_s: float) -> bool:
        deadline = time.monotonic() + within_s
        while True:
            now = time.monotonic()
            self._reap_children(now)
            if done():
                return True
            if now >= deadline:
                return False
            select.select([self._woken], [], [], 0.05)


def log(text: str) -> None:
    BestEffortLogger(sys.stdout).info(log_line("supervisor", "info", text, {"pid": os.getpid()}))


def hold_lock(folder: RunFolder) -> int:
    """Lock supervisor.lock and return the descriptor. Raises BlockingIOError if another supervisor is running."""
    handle = os.open(folder.supervisor_lock, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    locks.lock_within(handle, fcntl.LOCK_EX, folder.root, LOCK_S)  # a command may be probing the lock
    os.ftruncate(handle, 0)
    os.write(handle, f"{os.getpid()}\n".encode())
    return handle


def zrun(*arguments: str) -> list[str]:
    """Build a zrun command line."""
    return [*own_command("zrun.cli.main"), *arguments]


def main() -> int:
    folder = RunFolder(Path(sys.argv[1]))
    port = int(sys.argv[2]) if len(sys.argv) > 2 else 0
    try:
        hold_lock(folder)
    except BlockingIOError:
        log("another supervisor is running; exiting")
        return 2
    except locks.NoLocksError as error:
        log(f"{error}: {error.hint}")
        return error.exit_code
    replaces = REPLACES in sys.argv
    if (offer := descriptors.Offer.from_env()) is not None and not replaces:  # they were lost with the first one
        descriptors.serve(offer)
    run_dir = str(folder.root)
    way = backend.read(folder)
    if way.term_stops and way.agents:
        slurm_job.prepare_srun()
    return Supervisor(
        folder,
        lambda at: zrun(
            "coordinator", "--embedded", run_dir, "--port", str(way.port or at), *way.coordinator_options()
        ),
        lambda: way.agents_command(run_dir, zrun),
        port,
        term_stops=way.term_stops,
        replaces=replaces,
    ).run()


if __name__ == "__main__":
    sys.exit(main())
