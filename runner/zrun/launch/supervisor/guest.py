"""Supervises a *guest*: a launch that uses the coordinator and the agent of the command above it.

A command that runs as a job has those two processes already, so its launches need not start more. core/ipc/guests.py
has the protocol.

The base class, Supervision, has the loop. It calls `collect_exits`, `start_child` for each service that is not running,
and `wait`, until the job is final, and then `end`. The *viewer* is the main thread, which shows the job in the
terminal.
"""

import os
import select
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from typing import Any, Final

from zrun.core import env
from zrun.core.host import locks
from zrun.core.host.procfs import read_start_time
from zrun.core.ipc import console, guests
from zrun.core.ipc.shim_start import start_shim
from zrun.core.run_dir import RunFolder
from zrun.formats.logs.process_log import log_line
from zrun.launch.supervisor.files import hold_lock, log_path
from zrun.launch.supervisor.process import Child, open_log
from zrun.launch.supervisor.supervision import AGENT_LEAVES_S, Supervision

_RECONNECT_S: Final = 0.2


@dataclass(slots=True)
class Service(Child):
    """The command's coordinator or agent, as this launch uses it. `pid` is 0 while it does not serve the launch."""

    connection: socket.socket | None = None

    def signal(self, number: int) -> None:  # noqa: ARG002
        """End the service by closing our sending side. No signal is sent, since the command still needs the process."""
        if self.connection is not None:
            with suppress(OSError):
                self.connection.shutdown(socket.SHUT_WR)


class GuestSupervisor(Supervision[Service]):
    """A thread of the takeover process, with the part of `subprocess.Popen` that the viewer needs of a supervisor.

    It connects where a supervisor would start a process, and a closed connection counts as that process's exit. If the
    command's coordinator dies, the command's supervisor replaces it, and this thread connects again. It also starts
    the shims for which the agent asks.
    """

    def __init__(self, folder: RunFolder, command: RunFolder, port: int) -> None:
        coordinator = Service("coordinator", log_path(folder, "coordinator"))
        super().__init__(folder, coordinator, Service("agent", log_path(folder, "agent")), port)
        self.pid = os.getpid()
        self._command_folder = command
        self._variables = env.snapshot()
        self._exits: list[tuple[Service, int | None]] = []
        """The services that have ended, with their exit codes, until `collect_exits` handles them."""
        self._shims: list[subprocess.Popen[bytes]] = []
        self._exit_code = 1
        self._thread = threading.Thread(target=self._run_and_release, name="supervisor", daemon=True)

    @classmethod
    def start(cls, folder: RunFolder, command: RunFolder, port: int) -> "GuestSupervisor | None":
        """Return the running supervisor, or None if the launch needs processes of its own.

        `folder` is the run directory of the launch, and `command` is that of the command above it.
        """
        supervisor = cls(folder, command, port)
        try:
            for service in supervisor.children:
                service.connection = guests.connect(command, service.name)
            supervisor.lock_descriptors.append(hold_lock(folder))
        except OSError:
            supervisor._release()
            return None
        supervisor._thread.start()
        return supervisor

    def poll(self) -> int | None:
        return None if self._thread.is_alive() else self._exit_code

    def terminate(self) -> None:
        """Tell the supervisor that the verdict has been read."""
        self.is_verdict_delivered = True  # the loop need no longer keep the coordinator for the viewer
        self._wake()

    def _run_and_release(self) -> None:
        try:
            self._exit_code = self.supervise()
        except OSError as error:  # the viewer shows the end of this log
            self.log(f"the supervision has ended: {error}")
        finally:
            self._release()

    def _release(self) -> None:
        for service in self.children:
            if service.connection is not None:
                service.connection.close()
        for lock in self.lock_descriptors:
            locks.close(lock)

    def log(self, text: str) -> None:
        with suppress(OSError), open_log(self.folder.supervisor_log) as log:
            log.write(f"{log_line('supervisor', 'info', text, {'pid': self.pid})}\n".encode())

    def start_child(self, child: Service) -> None:
        """Ask the command's coordinator or agent to serve this run too, and pass it the log to write to."""
        with open_log(child.log) as log:
            try:
                child.connection = child.connection or guests.connect(self._command_folder, child.name)
                offer = guests.Offer(str(self.folder.root), self._variables, self.port)
                guests.send(child.connection, asdict(offer), [log.fileno()])
                child.pid = console.peer_pid(child.connection)
            except OSError:
                # The service has died. The command's supervisor either replaces it, or gives up and ends this process.
                self._disconnect(child)
                child.next_start_at = time.monotonic() + _RECONNECT_S
                return
        child.start_ticks = read_start_time(child.pid)  # tells the process from a later one with the same pid
        child.started_at = time.monotonic()

    def collect_exits(self, now: float) -> None:
        self._shims = [shim for shim in self._shims if shim.poll() is None]
        while self._exits:
            self._handle_child_exit(*self._exits.pop(0), now)  # schedules the next connection, or gives up

    def wait(self, until: float) -> None:
        connected = {service.connection: service for service in self.children if service.connection is not None}
        watched = [self._wakeup_read_fd, *(connection.fileno() for connection in connected)]
        ready, _, _ = select.select(watched, [], [], max(0.01, until - time.monotonic()))
        if self._wakeup_read_fd in ready:
            os.read(self._wakeup_read_fd, 4096)
        for connection, service in connected.items():
            if connection.fileno() in ready:
                self._deletion_watch.reset_check_interval()  # check soon whether the run directory was deleted
                self._read(service, connection)

    def _read(self, service: Service, connection: socket.socket) -> None:
        try:
            message, descriptors = guests.receive(connection)
        except OSError:  # a broken connection counts as an exit with an unknown code
            message = {"do": guests.EXIT, "code": None}
            descriptors = []
        if message["do"] == guests.START_SHIM:
            self._start_shim(message, descriptors)
        elif message["do"] == guests.KILL_SHIM and self._shims:
            self._shims[-1].kill()
        elif message["do"] == guests.EXIT:
            self._disconnect(service)
            self._exits.append((service, message["code"]))

    def _start_shim(self, message: dict[str, Any], descriptors: Sequence[int]) -> None:
        """Start a shim for the agent. On failure, the agent sees the shim's socket close, and reads why in its log."""
        control, beats, log = descriptors
        try:
            self._shims.append(start_shim(message["arguments"], control, beats, log))
        except OSError as error:
            with suppress(OSError):
                os.write(log, f"the shim cannot be started: {error}\n".encode())
        finally:
            for descriptor in descriptors:
                os.close(descriptor)

    def _disconnect(self, service: Service) -> None:
        if service.connection is not None:
            service.connection.close()
            service.connection = None

    def end(self) -> None:
        """Dismiss both services, and wait for them and for the shim, which kills what the job has left."""
        for service in self.children:
            service.signal(signal.SIGTERM)
        deadline = time.monotonic() + AGENT_LEAVES_S
        while (self._shims or any(service.pid for service in self.children)) and time.monotonic() < deadline:
            self.wait(time.monotonic())
            self.collect_exits(time.monotonic())
        for service in self.children:
            service.pid = 0  # a later launch must not take the command's processes for leftovers of this run
