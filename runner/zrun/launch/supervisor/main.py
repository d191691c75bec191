"""Restarts a run's coordinator and agent until the job reaches a final state.

Run as `python -m zrun.launch.supervisor.main RUN_DIR`; holds RUN_DIR/supervisor.lock while it runs. If the supervisor
dies, the coordinator and agent keep running, and start another (replacement.py).

The inherited loop calls `collect_exits`, `start_child` for each child that is due, and `wait`, until the job is final.
It then calls `end`. The *viewer* is the `zrun` command that has started the supervisor, and shows the job.
"""

import os
import select
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from zrun.client.lookup import Target
from zrun.client.stored import read_coordinator, read_spec, read_state
from zrun.core.errors import UsageError, ZrunError
from zrun.core.host import locks
from zrun.core.host.procfs import Proc, read_proc
from zrun.core.host.syscalls import send
from zrun.core.interpreters import own_command
from zrun.core.ipc import descriptors
from zrun.core.run_dir import RunFolder
from zrun.core.states import JobState
from zrun.formats.logs.process_log import BestEffortLogger, log_line
from zrun.launch.supervisor import backend, slurm_job
from zrun.launch.supervisor.files import hold_lock, living_children, log_path
from zrun.launch.supervisor.lost_nodes import LostNodeWatch
from zrun.launch.supervisor.process import Child, become_subreaper, children_of, kill_session, reap_children
from zrun.launch.supervisor.supervision import AGENT_LEAVES_S, Supervision
from zrun.launch.supervisor.waking import Waker

ORPHANS_S: Final = 15.0
"""At the end, how long the job's orphaned processes get to exit before they are killed."""
ADOPTED_POLL_S: Final = 0.1
REPLACES: Final = "--replaces"
"""The argument of a supervisor that takes the place of a dead one within the same launch."""

Command = Callable[[], list[str]]


class Supervisor(Supervision[Child]):
    """Runs the coordinator and the agent as child processes. The loop is in `Supervision`.

    It first adopts what an earlier supervisor has left running. Between turns, it sleeps on a pipe that every signal
    writes to, including the SIGCHLD of a child's exit.

    SIGTERM does not end the supervisor. While the job runs, the signal becomes a request to the coordinator to preempt
    or stop the job. Once the job is final, it means that the viewer has read the verdict.

    `log`, `start_child`, `collect_exits`, `wait` and `end` implement the base class's abstract methods. That class owns
    the wakeup pipe, and its `_handle_child_exit` schedules a child's restart.

    `coordinator_command(port)` and `agent_command()` build the command line for each start. `term_stops` is set under
    Slurm, where SIGTERM may mean that the user has cancelled the job.
    """

    def __init__(
        self,
        folder: RunFolder,
        coordinator_command: Callable[[int], list[str]],
        agent_command: Command,
        port: int = 0,
        *,
        term_stops: bool = False,
        replaces: bool = False,
        lost_nodes: LostNodeWatch | None = None,
    ) -> None:
        coordinator = Child("coordinator", log_path(folder, "coordinator"))
        super().__init__(folder, coordinator, Child("agent", log_path(folder, "agent")), port)
        self.is_replacement = replaces
        self._term_request = "" if term_stops else "preempt"
        """What SIGTERM asks of the coordinator: "preempt" or "stop". If it is empty, Slurm is asked at the signal."""
        # Under Slurm, the coordinator ignores SIGTERM, which every process of the job gets.
        self.coordinator_exit_signal = signal.SIGINT if term_stops else signal.SIGTERM
        self.coordinator_command = coordinator_command
        self.agent_command = agent_command
        self._term_request_due: float | None = None
        """When to send the request for a SIGTERM. It is None before the signal, and infinite once it was sent."""
        self._waker = Waker()
        """Continues a child that a stray SIGSTOP has stopped."""
        self._lost_nodes = lost_nodes

    def run(self) -> int:
        """Return 0 when the job is final, 1 if a program cannot be kept running, or TAKEN_OVER."""
        self._install_signal_handlers()
        become_subreaper()  # the job's orphans become our children, so that `end` can find them
        self._adopt_survivors()
        return self.supervise()

    def log(self, text: str) -> None:
        log(text)

    # --- events

    def _install_signal_handlers(self) -> None:
        """Handle SIGTERM by preempting or stopping the job.

        Signals meant for the viewer get empty handlers, because ranks would inherit SIG_IGN.
        """
        signal.set_wakeup_fd(self._wakeup_write_fd, warn_on_full_buffer=False)
        for number in (signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2, signal.SIGCHLD):
            signal.signal(number, lambda *_: None)
            signal.siginterrupt(number, False)  # under `zrun drill`, even mkdir and rename can be interrupted
        signal.signal(signal.SIGTERM, lambda *_: self._on_term())

    def _on_term(self) -> None:
        if self._is_job_final():
            # The loop then dismisses the coordinator, which would otherwise wait for the viewer.
            self.is_verdict_delivered = True
        elif self._term_request_due is None:
            self._term_request_due = 0.0  # due at once; `wait` sends the request

    def collect_exits(self, now: float) -> None:
        for pid, code in reap_children():
            for child in self.children:
                if child.pid == pid:
                    self._handle_child_exit(child, code, now)
        for child in self.children:
            if child.is_adopted_and_gone():
                self._handle_child_exit(child, None, now)

    # --- actions

    def _adopt_survivors(self) -> None:
        """Adopt the children that a dead supervisor has left running."""
        for name, survivor in living_children(self.folder).items():
            child = self.coordinator if name == self.coordinator.name else self.agent
            if child is self.coordinator and not self.is_replacement:
                # This is a new launch, which the old coordinator has not answered. So a new one must take its place.
                send(survivor.pid, signal.SIGKILL, survivor.started)
            elif child.adopt(survivor.pid):
                log(f"adopted {name} {survivor.pid}")

        if self.is_replacement:
            log("replacing a supervisor that has died")
            # If the coordinator has to be restarted, it gets the port that its clients already know.
            self.port = urlsplit(read_coordinator(self.folder)["address"]).port or 0
            self._write_state()

    def _continue_stopped_children(self, now: float) -> None:
        running = [Proc(child.pid, child.start_ticks) for child in self.children if child.pid]
        for process in self._waker.look(running, now):
            log(f"continued process {process.pid}, which had been stopped for a minute")

    def start_child(self, child: Child) -> None:
        argv = self.coordinator_command(self.port) if child is self.coordinator else self.agent_command()
        child.start(argv, self.folder.root)

    def _send_term_request(self, now: float) -> None:
        """Send a pending preempt or stop request, retrying every second until the coordinator accepts it."""
        if self._term_request_due is None or now < self._term_request_due:
            return

        self._term_request = self._term_request or slurm_job.request_for_term()
        try:
            with Target(self.folder.job, "", self.folder).client(timeout_s=2.0) as client:
                client.send_command(self.folder.job, self._term_request, by="SIGTERM")
            self._term_request_due = float("inf")
            log(f"asked the coordinator to {self._term_request} the job")
        except UsageError as error:
            self._term_request_due = float("inf")
            log(f"there is nothing left to {self._term_request}: {error}")
        except ZrunError as error:
            self._term_request_due = time.monotonic() + 1.0
            log(f"cannot {self._term_request} the job yet: {error}")

    def wait(self, until: float) -> None:
        """Send a pending request for SIGTERM, and run the due checks. Then sleep until a signal or a deadline."""
        self._send_term_request(time.monotonic())
        if self._lost_nodes is not None:
            if time.monotonic() >= self._lost_nodes.due:
                self._lost_nodes.look()
            until = min(until, self._lost_nodes.due)

        now = time.monotonic()
        self._continue_stopped_children(now)
        deadlines = [until, self._waker.due]
        if self._term_request_due is not None:
            deadlines.append(self._term_request_due)
        if self.agent.is_adopted or self.coordinator.is_adopted:
            deadlines.append(now + ADOPTED_POLL_S)  # an adopted process sends us no SIGCHLD

        timeout = max(0.01, min(deadlines) - now)
        ready, _, _ = select.select([self._wakeup_read_fd], [], [], timeout)
        if self._wakeup_read_fd in ready:
            os.read(self._wakeup_read_fd, 4096)
            self._deletion_watch.reset_check_interval()  # check soon whether the run directory was deleted

    # --- shutdown

    def end(self) -> None:
        """Send the agent SIGTERM, kill its session after a grace period, then kill remaining orphans."""
        # Normally the loop has dismissed the coordinator. If the supervisor has given up, it may still be running.
        if self.failure_reason:
            self.coordinator.signal(self.coordinator_exit_signal)
        self.agent.signal(signal.SIGTERM)

        # Note the agent's pid now. Its exit resets `agent.pid`, while other processes of its session may remain.
        agent_session = (self.agent.pid, self.agent.start_ticks)
        coordinator = self.coordinator
        if not self._wait_until(lambda: not self.agent.pid and not self.coordinator.pid, AGENT_LEAVES_S):
            for pid, started in (agent_session, (coordinator.pid, coordinator.start_ticks)):
                if pid:
                    kill_session(pid, started)

        has_succeeded = read_state(self.folder) == JobState.SUCCEEDED

        def find_orphans() -> list[int]:
            # What a successful script has left running, such as an upload, lives on. A shim must still end.
            orphans = children_of(os.getpid())
            return [pid for pid in orphans if not has_succeeded or b"\0zrun.agent." in read_proc(pid, "cmdline")]

        if not self._wait_until(lambda: not find_orphans(), ORPHANS_S):
            for pid in find_orphans():
                send(pid, signal.SIGKILL)

    def _wait_until(self, done: Callable[[], bool], within_s: float) -> bool:
        deadline = time.monotonic() + within_s
        while True:
            now = time.monotonic()
            self.collect_exits(now)
            if done():
                return True
            if now >= deadline:
                return False
            ready, _, _ = select.select([self._wakeup_read_fd], [], [], 0.05)
            if ready:
                os.read(self._wakeup_read_fd, 4096)  # or each later wait would return at once


def log(text: str) -> None:
    BestEffortLogger(sys.stdout).info(log_line("supervisor", "info", text, {"pid": os.getpid()}))


def zrun(*arguments: str) -> list[str]:
    """Build a zrun command line."""
    return [*own_command("zrun.cli.main"), *arguments]


def _watch_lost_nodes(folder: RunFolder) -> LostNodeWatch | None:
    """Return a watch for nodes that drop out of the Slurm allocation, if the job needs several."""
    job = slurm_job.from_env()
    nodes_min = read_spec(folder)["nodes_min"]
    if job is None or nodes_min == 1:
        return None
    return LostNodeWatch(folder, job, nodes_min, log)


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
    except OSError as error:
        log(f"cannot lock {folder.supervisor_lock}: {error.strerror}")
        return 1

    replaces = REPLACES in sys.argv
    # The command's extra descriptors, as in `3<data`, reach its rank through the supervisor. A replacement has none.
    if (offer := descriptors.Offer.from_env()) is not None and not replaces:
        descriptors.serve(offer)

    run_dir = str(folder.root)
    run_backend = backend.read(folder)
    if run_backend.is_slurm_job_file:
        slurm_job.prepare_srun()

    def coordinator_command(last_port: int) -> list[str]:
        options = ["--port", str(run_backend.port or last_port), *run_backend.coordinator_options()]
        return zrun("coordinator", "--embedded", run_dir, *options)

    return Supervisor(
        folder,
        coordinator_command,
        lambda: run_backend.agents_command(run_dir, zrun),
        port,
        term_stops=run_backend.term_stops,
        replaces=replaces,
        lost_nodes=_watch_lost_nodes(folder) if run_backend.is_slurm_job_file else None,
    ).run()


if __name__ == "__main__":
    sys.exit(main())
