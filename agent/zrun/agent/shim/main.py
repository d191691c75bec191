"""The shim: the parent of all of a job's processes on a node, which kills them if the agent dies.

It executes the agent's requests (see messages.py) and reports every exit at once. It acts on its own only if the agent
is gone or stalled (agent_link.py). Standard library only; run as `python -m zrun.agent.shim.main`.
"""

import argparse
import contextlib
import ctypes
import json
import os
import selectors
import signal
import socket
import subprocess
import sys
import time
from collections import deque
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from zrun.agent.shim.agent_link import AgentLink
from zrun.agent.shim.child_watch import ChildWatch, kill
from zrun.agent.shim.console_link import ConsoleLink
from zrun.agent.shim.late_output import LateLog
from zrun.agent.shim.lock import LockWaiter, ShimLock
from zrun.agent.shim.messages import (
    SNAPSHOT_WRITER,
    ActivateRequest,
    AdmitRequest,
    CleanupResult,
    Command,
    KillRequest,
    RelayRequest,
    ShimMessage,
    ShimRequest,
    SpawnFailed,
    SpawnRequest,
    StandbyRequest,
)
from zrun.agent.shim.output_relay import OutputRelay
from zrun.agent.shim.process_tree import ProcessTree
from zrun.agent.shim.spawn import Spawned
from zrun.agent.shim.standbys import NotReadyError, Standbys
from zrun.agent.shim.task_transfer import Transfer, await_transfer
from zrun.core import env
from zrun.core.host import procfs, syscalls
from zrun.core.host.clock import StallTolerantClock
from zrun.core.host.locks import NoLocksError
from zrun.core.host.storage_thread import StorageThread
from zrun.core.ipc import task_join
from zrun.core.ipc.events import admission_path
from zrun.core.ipc.snapshots import SNAPSHOT_SLOTS, file_name
from zrun.formats.logs.process_log import log_line

PR_SET_CHILD_SUBREAPER: Final = 36
POLL_S: Final = 0.25
QUICK_S: Final = 0.02
SCAN_INTERVAL_S: Final = 2.0
"""Interval between scans for the job's resources, which can be attributed only while their owners live."""


class MemoryFiles:
    """Anonymous files for snapshots, which use no memory until written. They outlive the ranks, but not the shim."""

    def __init__(self) -> None:
        self._handles: dict[str, int] = {}

    def make(self, ranks: Iterable[int]) -> None:
        """Create any missing files for these ranks. Raises OSError."""
        for name in (file_name(rank, kind) for rank in ranks for kind in SNAPSHOT_SLOTS):
            if name not in self._handles:
                self._handles[name] = syscalls.anonymous_file(name)

    def close(self) -> None:
        for handle in self._handles.values():
            os.close(handle)
        self._handles.clear()


class Shim:
    """Supervises one job's processes for one incarnation of the agent.

    `run` takes the node's lock, kills what an earlier shim has left, and reports "ready". Each `_poll` then serves the
    agent's requests, reports exits, and checks that the agent is alive. However the loop ends, all of the job's
    processes are killed before the shim exits, except what a successful script has left running (strays.py).

    AgentLink talks to the agent, ChildWatch reports the processes' starts and exits, ProcessTree finds and kills them,
    and OutputRelay copies the ranks' output.
    """

    def __init__(
        self,
        control: socket.socket,
        beats: int,
        job: str,
        boot: str,
        lock: Path,
        shm: Path,
        *,
        output: OutputRelay,
        arrival: Transfer | None,
    ) -> None:
        self._job = job
        self._boot = boot
        self._lock_path = lock
        self._shm = shm

        self._selector = selectors.DefaultSelector()
        self._process_tree: ProcessTree | None = None
        self._watch = ChildWatch(self._selector, self._send_after_output, self._reaped)
        self._output = output
        self._ranks_stdin = output.ranks_stdin
        self._standbys: Standbys | None = None
        self._spawned: dict[int, Spawned] = {}
        self._storage = StorageThread()
        self._memory = MemoryFiles()

        self._clock = StallTolerantClock(time.monotonic())
        self._agent = AgentLink(control, beats, job, boot, clock=self._clock)
        self._scanned_at = 0.0
        self._stalled_s = 0.0
        """How long the agent was unresponsive, if that is why it counts as gone."""
        self._quit = False
        self._late_log: LateLog | None = None
        """From the latest KillRequest."""
        self._requests: deque[ShimRequest] = deque()
        """The requests that have been read, and wait for their turn."""

        self._arrival = arrival
        """The running rank that this shim has brought from a task's own job, until an attempt takes it."""
        self.transfer: Transfer | None = None
        """Set once this shim is to leave such a job."""
        self._join_listener = None
        if env.is_one_of_several_tasks() and arrival is None:
            self._join_listener = task_join.listen(job, task_join.SHIM)
        if self._join_listener is not None:
            self._selector.register(self._join_listener, selectors.EVENT_READ)

    def run(self, *, grouped: bool) -> int:
        """Run until the agent quits or is lost, then clean up. With `grouped`, use a cgroup if possible."""
        self._agent.register(self._selector)
        self._agent.send({"said": "hello", "pid": os.getpid()})

        lock = ShimLock(self._lock_path)
        if not self._acquire(lock):
            return 0
        own_stat = procfs.read_stat(os.getpid())
        assert own_stat is not None
        process_tree = self._process_tree = ProcessTree(
            self._job, self._boot, self._shm, lock, own_stat.proc, self._agent.send_keepalive
        )

        try:
            self._standbys = Standbys(self._selector, self._agent.send, process_tree)
            cleanup = CleanupResult(left=[], removed=[])
            if self._arrival is None:
                cleanup = process_tree.kill_all(self._watch, self._send_keepalive)  # what an earlier shim has left
            # `begin` starts to track this shim's processes, and returns how it does that, such as "cgroup".
            self._agent.send({"said": "ready", "means": process_tree.begin(grouped=grouped), **cleanup})
            while not self._over:
                self._poll()
        finally:  # even after a bug, no process may outlive the shim
            if self._join_listener is not None:
                self._join_listener.close()
            if self.transfer is None:
                self._clean_up(process_tree)
            else:
                self._leave_job(lock)
        return 0

    def _clean_up(self, process_tree: ProcessTree) -> None:
        self._quit = True
        for pid in self._spawned:  # even a snapshot's writer ends with the shim
            process_tree.forget(pid)
        if self._agent.why_gone:
            self._report_kill(self._agent.why_gone, self._stalled_s)
        if self._standbys is not None:
            self._standbys.drop()
        self._agent.send({"said": "over", **self._kill_all()})
        process_tree.close()
        self._output.close()
        self._memory.close()  # last, because freeing large snapshots takes longer than the agent waits

    def _leave_job(self, lock: ShimLock) -> None:
        """Release what belongs to a task's own job. Its rank and its output go on in the joined job."""
        if self._standbys is not None:
            self._standbys.drop()
        self._memory.close()
        self._storage.close()
        self._selector.close()
        self._agent.control.close()
        for descriptor in (self._agent.keepalives, *self._watch.all_pidfds()):
            os.close(descriptor)
        lock.close()

    @property
    def _over(self) -> bool:
        return self._quit or bool(self._agent.why_gone) or self.transfer is not None

    def _acquire(self, lock: ShimLock) -> bool:
        """Wait for a previous shim to release the lock. Return False if the agent goes away first."""
        waiter = LockWaiter(lock)
        while not lock.take():
            if holder := waiter.poll(self._clock.elapsed_s):
                self._agent.send({"said": "waiting", "lock": str(self._lock_path), "holder": holder})
            self._poll(quick=True)
            if self._over:
                return False
        return True

    def _poll(self, *, quick: bool = False) -> None:
        """Run one turn of the main loop. With `quick`, wait only briefly for something to happen."""
        quick = quick or self._agent.is_renewing  # the shim is renewing the lease for a stalled agent
        ready = self._selector.select(QUICK_S if quick or self._watch.needs_polling else POLL_S)
        self._watch.woken_unix = time.time()  # the exits that this turn finds are reported with this time
        for key, _ in ready:
            if key.fileobj is self._agent.control:
                self._requests.extend(map(json.loads, self._agent.read_requests()))
            elif key.fileobj == self._agent.keepalives:
                self._agent.read_keepalives()
            elif self._join_listener is not None and key.fileobj is self._join_listener:
                self.transfer = await_transfer(self._join_listener)
                if self.transfer is not None:
                    return
            elif self._standbys is not None:
                self._standbys.read_status(key.fileobj)
        while self._requests:
            self._handle(self._requests.popleft())

        # This reports starts and exits through `_send_after_output`.
        self._watch.poll_processes([key.fd for key, _ in ready])
        # A killed rank first frees its memory, which is slow. Report it without waiting for the exit.
        self._watch.report_killed()
        self._clock.tick(time.monotonic())
        self._check_agent()
        self._send_keepalive()
        self._scan()
        if why := self._output.take_loss():
            self._agent.send({"said": "output-problem", "problem": f"the ranks' logs are missing output: {why}"})

    def _send_keepalive(self) -> None:
        if not self._agent.is_backlogged():  # keepalives must not fill the socket of an agent that is not reading
            self._agent.send_keepalive()

    def _serve_while_killing(self) -> None:
        """Serve what cannot wait minutes for the ranks' exits: the lease, the standbys, and a snapshot's writer."""
        self._send_keepalive()
        if self._over:
            return
        if any(key.fileobj is self._agent.control for key, _ in self._selector.select(0)):
            self._requests.extend(map(json.loads, self._agent.read_requests()))
        for request in list(self._requests):
            starts_writer = request["do"] == "spawn" and request["name"] == SNAPSHOT_WRITER
            if starts_writer or request["do"] in {"lease-state", "hurry-standbys"}:
                self._requests.remove(request)
                self._handle(request)

    def _check_agent(self) -> None:
        """Kill the ranks if the agent has stalled for longer than the lease allows."""
        exceeded_s = self._agent.check_stall()
        if not exceeded_s:
            return

        why = f"the agent was unresponsive for {exceeded_s:g} s"
        if self._agent.outlives_ranks and self._process_tree is not None:
            # The agent has asked the shim to outlive the ranks. That keeps their snapshots, in case the agent recovers.
            self._agent.await_acknowledgement()
            self._report_kill(why, exceeded_s)
            self._kill_all()
        else:
            # This ends the loop, and `run` then kills everything.
            self._agent.why_gone = why
            self._stalled_s = exceeded_s

    def _report_kill(self, why: str, stalled_s: float) -> None:
        """Log and send the reason for killing the job, so that a recovering agent reads it before the exits."""
        with contextlib.suppress(OSError):  # a full disk must not prevent cleanup
            text = log_line("keeper", "warning", "killing all processes", {"job": self._job, "why": why})
            self._storage.post(lambda: os.write(2, f"{text}\n".encode()))
        self._agent.send({"said": "ending", "why": why, "stood_s": stalled_s, "at": time.time()})

    def _scan(self) -> None:
        """Periodically record the job's processes and resources, so that they can be cleaned up later."""
        if self._process_tree is None or self._clock.elapsed_s < self._scanned_at + SCAN_INTERVAL_S:
            return
        self._scanned_at = self._clock.elapsed_s
        self._process_tree.scan()
        # A process that had survived SIGKILL has exited at last, so its resources can be removed now.
        if self._process_tree.stuck and self._process_tree.retry_killing_stuck():
            self._agent.send({"said": "freed", **self._kill_all()})

    # The agent's requests

    def _handle(self, request: ShimRequest) -> None:
        match request["do"]:
            case "spawn" | "activate" | "admit" if self._agent.awaits_acknowledgement:
                pass  # it belongs to the attempt that was killed while the agent stalled
            case "spawn":
                self._spawn(request)
            case "standby" if self._standbys is not None:
                self._start_standby(self._standbys, request)
            case "drop-standbys" if self._standbys is not None:
                self._standbys.drop()
            case "hurry-standbys" if self._standbys is not None:
                self._standbys.hurry()
            case "activate" if self._standbys is not None:
                self._activate(self._standbys, request)

            case "memory":
                with contextlib.suppress(OSError):  # too many open files: continue without mirroring
                    self._memory.make(request["ranks"])
            case "relay":
                self._relay(request)
            case "admit":
                self._admit(request)
            case "signal":
                self._watch.signal(request["ranks"], request["signal"])
            case "kill":
                self._kill(request)

            case "lease":
                self._agent.set_lease(float(request["lease_s"]), outlives_ranks=request.get("outlive", False))
            case "lease-state":
                self._agent.update_lease(request["state"])
            case "quit":
                self._quit = True

    def _kill(self, request: KillRequest) -> None:
        process_tree = self._process_tree
        assert process_tree is not None
        path = request.get("late_log")
        self._late_log = None if path is None else LateLog(path, request.get("secret_forms", []))
        if self._late_log is None:
            process_tree.spared_strays = None
        else:
            process_tree.spare_strays(self._watch)

        # Strays are processes that the ranks have left running. Before a kill, they get a few seconds to end.
        waits_for_strays = request.get("name_strays") and process_tree.spared_strays is None
        strays = process_tree.outwait_strays(self._watch) if waits_for_strays else []
        cleanup = self._kill_all()
        if error := self._output.late_output_error:
            problem = f"what the script has left running can no longer write to its output ({error})"
            self._agent.send({"said": "output-problem", "problem": problem})
            self._output.late_output_error = ""
        self._agent.send({"said": "swept", "id": request["id"], "strays": strays, **cleanup})

    def _start_standby(self, standbys: Standbys, request: StandbyRequest) -> None:
        self._register_tmpdir(request)
        if self._arrival is None:
            standbys.spawn(request, self._ranks_stdin)
        else:
            standbys.adopt(request["rank"], self._arrival.proc, self._arrival.connection)
            self._arrival = None

    def _relay(self, request: RelayRequest) -> None:
        if self._process_tree is not None and self._process_tree.spared_strays is not None:
            # Another attempt begins, so the job had not succeeded after all.
            self._process_tree.spared_strays = None
            self._kill_all()

        folder = Path(request["folder"])
        # A rank that has begun its script as a first attempt cannot resume a run.
        if self._arrival is not None and request["attempt"] > 1:
            kill([stat.proc for stat in map(procfs.read_stat, procfs.descendants(os.getpid())) if stat])
            self._arrival = None
        try:
            if self._arrival is None:
                self._output.open(folder, request["attempt"], request["ranks"])
            else:
                self._output.move_to(folder, request["attempt"], request["ranks"][0])
        except OSError as error:
            self._report_no_relay(error)

    def _report_no_relay(self, error: OSError) -> None:
        problem = f"the ranks' output goes only to their logs, because no pipe or terminal can be created ({error})"
        self._agent.send({"said": "output-problem", "problem": problem})

    def _admit(self, request: AdmitRequest) -> None:
        """Watch a rank that the script has started, and create the file for which it waits before it goes on."""
        folder = Path(request["folder"])
        rank = request["rank"]
        pid = request["pid"]
        try:
            self._output.add(folder, request["attempt"], rank)
        except OSError as error:
            self._report_no_relay(error)

        stat = procfs.read_stat(pid)
        proc = procfs.Proc(pid, stat.started if stat else 0)
        # A rank that `runs_script` from its first line, as Lightning's do, takes snapshots and gets the shim's signals.
        # Any other, as from mp.spawn, is only a *member* of a process group, and stays under the script's control.
        try:
            self._watch.add_rank(rank, proc, is_member=not request["runs_script"])
            if request["runs_script"]:
                self._memory.make([rank])
            admission_path(folder, pid).touch()
        except OSError as error:
            self._agent.send({"said": "output-problem", "problem": f"rank {rank} cannot be added ({error})"})
            if request["runs_script"]:  # it would wait for ever
                self._watch.signal([rank], signal.SIGKILL)

    def _spawn(self, request: SpawnRequest) -> None:
        """Start a process of the job, and reply with "spawned", or with "not-spawned" if that fails at once.

        If the child later fails to execute its program, `_send_after_output` reports its exit as "not-spawned".
        """
        assert self._process_tree is not None
        enter = self._process_tree.enter  # the child calls this before it executes its program
        name = request["name"]
        # A snapshot's writer may run beside the ranks, and must survive their kill. So it stays out of their cgroup.
        is_writer = name == SNAPSHOT_WRITER

        def enter_with_sigterm_blocked() -> None:
            """Shield the child from a SIGTERM to all of the job's processes, as at a preemption.

            torchrun would forward the signal and kill the ranks 30 s later. A snapshot's writer would die of it.
            """
            if not is_writer:
                enter()
            signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})

        self._register_tmpdir(request)
        try:
            # Only torchrun's request has `ranks`, as [first, count].
            if ranks := request.get("ranks"):
                self._memory.make(range(ranks[0], ranks[0] + ranks[1]))
            stdin = self._ranks_stdin if ranks else subprocess.DEVNULL
            outlasts_sigterm = bool(ranks) or is_writer
            child = Spawned(request, stdin, prepare=enter_with_sigterm_blocked if outlasts_sigterm else enter)
        except OSError as error:
            self._agent.send(_not_spawned(name, request["id"], error))
            return

        if is_writer:
            self._process_tree.exempt_from_kill(child.pid)
        self._spawned[child.pid] = child
        self._watch.add(child.pid, name, request["id"], request.get("ranks"))
        self._agent.send({"said": "spawned", "name": name, "id": request["id"], "pid": child.pid})

    def _register_tmpdir(self, request: Command) -> None:
        """Have the command's TMPDIR searched for leftovers too."""
        if self._process_tree is not None and (temp := request["env"].get("TMPDIR")):
            self._process_tree.uses_temp(temp)

    def _activate(self, standbys: Standbys, request: ActivateRequest) -> None:
        """Turn the waiting standbys into the ranks of a new attempt."""
        try:
            self._memory.make(int(rank) for rank in request["ranks"])
            standbys.activate(request, self._watch.add_rank)
        except (NotReadyError, OSError) as error:
            self._agent.send({"said": "not-activated", "id": request["id"], "error": str(error)})
        else:
            self._agent.send({"said": "activated", "id": request["id"]})

    # Kills and exits

    def _kill_all(self) -> CleanupResult:
        """Kill the job's processes, wait for them to exit and remove their leftovers."""
        assert self._process_tree is not None
        cleanup = self._process_tree.kill_all(self._watch, self._serve_while_killing)
        has_strays = self._process_tree.spared_strays is not None
        self._output.close_streams(late_log=self._late_log if has_strays else None)
        self._arrival = None
        # No keepalive was read during the kill, so that time must not count as the agent's silence.
        self._agent.reset_silence()
        return cleanup

    def _reaped(self, pid: int) -> None:
        if self._process_tree is not None:
            self._process_tree.record_reaped(pid)
            if pid in self._spawned:
                self._process_tree.forget(pid)

    def _send_after_output(self, message: ShimMessage) -> None:
        """Report a start or an exit, after copying pending output, so that the agent finds the rank's last lines."""
        self._output.drain()
        if message["said"] == "exited" and message["pid"] in self._spawned:
            error = self._spawned.pop(message["pid"]).close()
            if error is not None:  # the child exited before it could execute its program
                message = _not_spawned(message["name"], message["id"], error)
        self._agent.send(message)


def _not_spawned(name: str, spawn: int, error: OSError) -> SpawnFailed:
    return SpawnFailed(
        said="not-spawned",
        name=name,
        id=spawn,
        error=str(error),
        errno=error.errno,
        strerror=error.strerror,
        path=error.filename,
    )


def main() -> int:
    """Run the shim. Only the agent starts this program."""
    parser = argparse.ArgumentParser(prog="zrun.agent.shim.main")
    for name in ("--control", "--beats"):
        parser.add_argument(name, type=int, required=True)
    for name in ("--job", "--boot", "--lock"):
        parser.add_argument(name, required=True)
    parser.add_argument("--no-cgroup", action="store_true")
    parser.add_argument("--shm", default="/dev/shm")  # noqa: S108 - the standard shared memory mount
    options = parser.parse_args()

    # Orphans of the job then become children of the shim and not of init, so they can still be found.
    ctypes.CDLL(None, use_errno=True).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    for number in (signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2, signal.SIGTERM):
        signal.signal(number, lambda *_: None)  # not SIG_IGN: that would be inherited by torchrun and the ranks

    output = OutputRelay(ConsoleLink.connect(env.get(env.CONSOLE)))
    try:
        if transfer := _serve(options, output, arrival=None):
            _serve(parser.parse_args(transfer.arguments), output, arrival=transfer)
    except NoLocksError as error:
        sys.exit(f"{error}: {error.hint}")
    return 0


def _serve(options: argparse.Namespace, output: OutputRelay, *, arrival: Transfer | None) -> Transfer | None:
    """Serve one job. Return a Transfer if this process is to serve another."""
    os.set_inheritable(options.control, False)
    os.set_inheritable(options.beats, False)
    control = socket.socket(fileno=options.control)
    lock = Path(options.lock)
    shim = Shim(
        control, options.beats, options.job, options.boot, lock, Path(options.shm), output=output, arrival=arrival
    )
    # Under cgroup v1, Slurm's last SIGKILL would miss the processes of a cgroup below its own.
    is_in_slurm_job = bool(env.get("SLURM_JOB_ID"))
    shim.run(grouped=not (options.no_cgroup or is_in_slurm_job))
    return shim.transfer


if __name__ == "__main__":
    sys.exit(main())
