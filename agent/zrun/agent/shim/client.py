"""The agent's client for a shim: starts it, sends requests and keepalives, and delivers its messages.

The two processes watch each other. Requests and messages are JSON lines on a socket pair (messages.py), and ShimClient
kills a shim that falls silent there. In the other direction, KeepaliveThread writes bytes, the *beats*, to a pipe, and
the shim kills the ranks if the agent falls silent.
"""

import asyncio
import json
import os
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, Protocol

from zrun.agent.shim.lease import MAX_PAUSE_S
from zrun.agent.shim.messages import SNAPSHOT_WRITER, LeaseState, ShimMessage, ShimRequest, SpawnRequest
from zrun.core.host.clock import StallTolerantClock
from zrun.core.ipc import guests
from zrun.core.ipc.shim_start import start_shim

BEAT_S: Final = 0.5
LOOP_STUCK_S: Final = 30.0
"""Keepalives stop if the event loop is blocked for this long."""
SHIM_TIMEOUT_S: Final = MAX_PAUSE_S
"""A shim that is silent for this long, not counting the agent's own stalls, is killed and replaced."""
WATCH_S: Final = 0.25
HANG_UP_S: Final = 2.0
"""How long a killed shim's socket may take to close."""


class ShimProcess(Protocol):
    @property
    def pid(self) -> int | None: ...

    def kill(self) -> None: ...

    def wait(self, timeout: float) -> object:
        """Reap the process. Raises subprocess.TimeoutExpired."""


ShimStarter = Callable[[Sequence[str], int, int, int], ShimProcess]
"""A function that starts a shim, with the arguments of `start_shim`."""


class GuestShim:
    """The shim of a launch that shares the agent of an outer job, such as `zrun python sweep.py`.

    The agent does not start this shim itself. It asks the launch's takeover process, which also kills and reaps it.
    Raises OSError.
    """

    pid = None

    def __init__(self, takeover: socket.socket, arguments: Sequence[str], control: int, beats: int, log: int) -> None:
        self._takeover = takeover
        guests.send(takeover, {"do": guests.START_SHIM, "arguments": list(arguments)}, [control, beats, log])

    def kill(self) -> None:
        with suppress(OSError):  # the takeover process has gone, so the command is ending
            guests.send(self._takeover, {"do": guests.KILL_SHIM})

    def wait(self, timeout: float) -> None:
        """Do nothing, because the process is not the agent's child."""


class KeepaliveThread:
    """Sends keepalives to all shims from a thread, so that a slow disk blocking the event loop cannot kill a job."""

    def __init__(self) -> None:
        self._fds: set[int] = set()
        self._lock = threading.Lock()
        self._ticked_at = time.monotonic()
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="beats", daemon=True)
        self._thread.start()

    def add(self, fd: int) -> None:
        with self._lock:
            self._fds.add(fd)

    def drop(self, fd: int) -> None:
        """Stop sending to `fd` and close it."""
        with self._lock:
            if fd in self._fds:
                self._fds.discard(fd)
                os.close(fd)

    def tick(self) -> None:
        """Record that the event loop is running. Called on every iteration."""
        self._ticked_at = time.monotonic()

    def close(self) -> None:
        self._closed.set()
        self._thread.join()

    def _run(self) -> None:
        while not self._closed.wait(BEAT_S):
            if time.monotonic() >= self._ticked_at + LOOP_STUCK_S:
                continue  # the agent is stuck, and the shims must notice that
            with self._lock:
                for fd in self._fds:
                    try:
                        os.write(fd, b".")
                    except OSError:
                        continue  # a stopped or dead shim is detected on the control socket


class ShimClient:
    """The connection to one shim.

    Requests return at once, and their answers arrive later. One task passes each message to `on_message`, and a final
    "lost" when the shim is gone. Another kills a shim that has been silent for too long.
    """

    def __init__(
        self,
        beats: KeepaliveThread,
        on_message: Callable[[ShimMessage], None],
        extra_args: Sequence[str] = (),
        starter: ShimStarter = start_shim,
    ) -> None:
        """`extra_args` holds extra command-line arguments for the shim."""
        self._keepalives = beats
        self._extra_args = extra_args
        self._on_message = on_message
        self._starter = starter

        self._writer: asyncio.StreamWriter | None = None
        self._reading: asyncio.Task[None] | None = None
        self._beat_fd = -1
        self._process: ShimProcess | None = None
        self.pid: int | None = None
        self._watching: asyncio.Task[None] | None = None

        self._clock = StallTolerantClock(time.monotonic())
        self._last_message_at = 0.0
        self._has_shared_lease = False
        """Whether the last `share_lease` has passed a lease, so that the shim must be told when it ends."""
        self._keepalive_timeout_s = MAX_PAUSE_S
        self.latest_spawn_id = 0
        """Messages about earlier spawns are stale."""

    async def start(self, job: str, boot: str, lock: Path, log: int) -> None:
        """Start the shim and connect to it. Takes over `log`, the descriptor for its output. Raises OSError."""
        agent_end = self._start_process(job, boot, lock, log)
        reader, self._writer = await asyncio.open_connection(sock=agent_end, limit=1 << 20)
        self._reading = asyncio.create_task(self._read(reader))
        self._watching = asyncio.create_task(self._watch())

    def _start_process(self, job: str, boot: str, lock: Path, log: int) -> socket.socket:
        agent_end, shim_end = socket.socketpair()
        beat_read, self._beat_fd = os.pipe2(os.O_CLOEXEC)
        os.set_blocking(self._beat_fd, False)

        arguments = ["--job", job, "--boot", boot, "--lock", str(lock), *self._extra_args]
        try:
            self._process = self._starter(arguments, shim_end.fileno(), beat_read, log)
        except OSError:
            agent_end.close()
            os.close(self._beat_fd)
            raise
        finally:
            shim_end.close()
            os.close(beat_read)
            os.close(log)

        self.pid = self._process.pid
        self._keepalives.add(self._beat_fd)
        return agent_end

    def spawn(
        self, name: str, argv: Sequence[str], env: dict[str, str], cwd: str, log: Path, ranks: tuple[int, int] | None
    ) -> None:
        """Start a process. With `ranks`, given as (first, count), the shim watches its children as ranks."""
        self.latest_spawn_id += 1
        request = _spawn_request(name, self.latest_spawn_id, argv, env, cwd, log)
        if ranks is not None:
            request["ranks"] = list(ranks)
        self._send(request)

    def start_writer(self, number: int, argv: Sequence[str], env: dict[str, str], cwd: str, log: Path) -> None:
        """Start a snapshot's writer, which `kill` spares. The messages about it have `number` as their id."""
        self._send(_spawn_request(SNAPSHOT_WRITER, number, argv, env, cwd, log))

    def start_standby(self, rank: int, argv: Sequence[str], env: dict[str, str], cwd: str, log: Path) -> None:
        """Start a standby for `rank`. Answered by "standby-started", and then "standby-ready" or "standby-gone"."""
        self._send({"do": "standby", "rank": rank, "argv": list(argv), "env": env, "cwd": cwd, "log": str(log)})

    def activate(self, ranks: dict[int, str], host: str, port: int, first: int = 0) -> None:
        """Turn standbys into ranks. Answered by one "rank" each and "activated", or by "not-activated".

        Args:
            ranks: For each rank, its packed environment and arguments.
            host: Where the lowest rank hosts torch's rendezvous store. "" means on all addresses.
            port: The port of that store, or 0 if none of these ranks hosts it.
            first: What to add to a standby's number to get its rank, if the standbys were numbered from 0.

        """
        self.latest_spawn_id += 1
        configs = {str(rank): text for rank, text in ranks.items()}
        self._send(
            {"do": "activate", "id": self.latest_spawn_id, "ranks": configs, "host": host, "port": port, "first": first}
        )

    def relay_output(self, folder: Path, attempt: int, ranks: Sequence[int]) -> None:
        """Have the shim create the ranks' output channels in `folder`. Call it before the ranks start."""
        self._send({"do": "relay", "folder": str(folder), "attempt": attempt, "ranks": list(ranks)})

    def admit(self, folder: Path, attempt: int, rank: int, pid: int, *, runs_script: bool) -> None:
        """Add a rank to a running attempt. With `runs_script`, this is answered by "rank"."""
        self._send(
            {
                "do": "admit",
                "folder": str(folder),
                "attempt": attempt,
                "rank": rank,
                "pid": pid,
                "runs_script": runs_script,
            }
        )

    def hurry_standbys(self) -> None:
        """Have the standbys finish their imports at full speed."""
        self._send({"do": "hurry-standbys"})

    def drop_standbys(self) -> None:
        self._send({"do": "drop-standbys"})

    def create_mirror_files(self, ranks: Sequence[int]) -> None:
        """Create files for mirrored snapshots of these remote ranks."""
        self._send({"do": "memory", "ranks": list(ranks)})

    def signal(self, ranks: Sequence[int], number: int) -> None:
        self._send({"do": "signal", "ranks": list(ranks), "signal": number})

    def kill(
        self, number: int, *, name_strays: bool = False, late_log: str | None = None, secret_forms: Sequence[str] = ()
    ) -> None:
        """Kill the job's processes. `number` identifies this request, and comes back as the id of the answer, "swept".

        With `name_strays`, the answer lists the processes that the script has left running. With `late_log`, those
        stay alive, as KillRequest describes.
        """
        self._send(
            {
                "do": "kill",
                "id": number,
                "name_strays": name_strays,
                "late_log": late_log,
                "secret_forms": list(secret_forms),
            }
        )

    def set_keepalive_timeout(self, lease_s: float) -> None:
        """Set how long the shim tolerates missing keepalives. The request calls that timeout a "lease"."""
        self._keepalive_timeout_s = lease_s
        # With "outlive", a shim that has killed the ranks of a stalled agent stays, and keeps their snapshots.
        self._send({"do": "lease", "lease_s": lease_s, "outlive": True})

    def share_lease(self, state: LeaseState | None) -> None:
        """Tell the shim about the node's lease from the coordinator, so that it can renew it if the agent stalls."""
        if state is not None or self._has_shared_lease:
            self._send({"do": "lease-state", "state": state})
        self._has_shared_lease = state is not None

    async def close(self, limit_s: float = 8.0) -> None:
        """Ask the shim to kill the job's processes and exit, and wait up to `limit_s`."""
        if self._reading is None:
            return
        self._send({"do": "quit"})
        await asyncio.wait({self._reading}, timeout=limit_s)
        for task in (self._reading, self._watching):
            if task is not None:
                task.cancel()
        self._disconnect()

    def _send(self, request: ShimRequest) -> None:
        if self._writer is not None:
            self._writer.write((json.dumps(request) + "\n").encode())

    async def _read(self, reader: asyncio.StreamReader) -> None:
        try:
            while line := await reader.readline():
                self._last_message_at = self._clock.elapsed_s
                message = json.loads(line)
                if message["said"] == "hello":
                    self.pid = message["pid"]
                self._on_message(message)
                # The shim has killed the ranks because this agent had stalled for `stood_s`. It starts no rank until
                # the agent acknowledges that by sending the timeout again. This tells the agent's later requests from
                # those that it sent without knowing of the kill.
                if message["said"] == "ending" and message["stood_s"]:
                    self.set_keepalive_timeout(self._keepalive_timeout_s)
        except (OSError, ValueError):
            pass  # reported below as "lost"

        if self._watching is not None:
            self._watching.cancel()
        self._disconnect()
        self._on_message({"said": "lost"})

    async def _watch(self) -> None:
        """Kill an unresponsive shim, and report it lost even if its socket never closes."""
        while self._clock.elapsed_s < self._last_message_at + SHIM_TIMEOUT_S:
            await asyncio.sleep(WATCH_S)
            self._clock.tick(time.monotonic())

        if self._process is not None:
            self._process.kill()  # an unreaped child, so its pid cannot have been reused
        self._on_message({"said": "still", "for_s": SHIM_TIMEOUT_S})  # "the shim has stood still"

        # Normally the socket closes now, and `_read` cancels this task during the sleep.
        await asyncio.sleep(HANG_UP_S)
        if self._reading is not None:
            self._reading.cancel()
        self._disconnect()
        self._on_message({"said": "lost"})

    def _disconnect(self) -> None:
        self._keepalives.drop(self._beat_fd)
        if self._writer is not None:
            self._writer.close()
            self._writer = None
        if self._process is not None:
            try:
                self._process.wait(timeout=1.0)
            except subprocess.TimeoutExpired:
                pass  # it disconnected but has not exited; init reaps it after the agent exits


def _spawn_request(
    name: str, spawn_id: int, argv: Sequence[str], env: dict[str, str], cwd: str, log: Path
) -> SpawnRequest:
    return {"do": "spawn", "name": name, "id": spawn_id, "argv": list(argv), "env": env, "cwd": cwd, "log": str(log)}
