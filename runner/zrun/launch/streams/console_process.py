"""The console process of `zrun --nproc-per-node ...`: receives the ranks' output from the shim and writes it out.

It is separate from the command so that output flows while the command is suspended, and torchrun's log files are still
written after the terminal has closed. Run as `python -m zrun.launch.streams.console_process LISTENER CONTROL LAYOUT`.

The command sends JSON lines on CONTROL: {"say": text}, {"job": pid} and {"end": true}. It gets one byte when the first
rank has been connected. The exit code is 1 if output was lost.
"""

import contextlib
import json
import os
import queue
import selectors
import signal
import socket
import sys
import threading
from collections.abc import Callable
from functools import partial
from typing import Final

from zrun.core.host.private_files import identify_file
from zrun.core.host.procfs import read_stat
from zrun.core.ipc import console
from zrun.launch.streams.layout import NAMES, Layout
from zrun.launch.streams.router import Router

BACKLOG_BYTES: Final = 64 << 20
"""With this much output unwritten, the ranks have to wait."""
_TICK_S: Final = 0.2


class ConsoleProcess:
    """One thread always reads from the shim and the command; another does the writes, which may block for long.

    It ends when the command says so, or when the command, the job's process and the shim are all gone. In both cases
    it first writes all that it has received.
    """

    def __init__(self, listener: socket.socket, control: socket.socket, layout: Layout) -> None:
        # stdout and stderr are *merged* if they are the same file or terminal.
        merged = identify_file(console.STDOUT) == identify_file(console.STDERR)
        # The keys of NAMES are the descriptors of stdout and stderr.
        self._greeting = json.dumps(layout.choose_channels(set(filter(os.isatty, NAMES)), merged=merged)).encode()
        self._router = Router(layout, merged=merged)

        self._listener = listener
        self._control = control
        self._selector = selectors.DefaultSelector()
        self._shims: dict[socket.socket, bytearray] = {}
        """The connected shims, each with the bytes of its incomplete frame."""
        self._partial_request = b""

        self._work: queue.SimpleQueue[tuple[Callable[[], None], int] | None] = queue.SimpleQueue()
        """The writes to do, each with its size. None ends the writer."""
        self._received_bytes = self._written_bytes = 0

        self._job_pid = 0
        """The process that runs the job, or 0 until the command has named it. More shims may connect while it lives."""
        self._paused = False
        self._has_seen_rank = False
        self._ending = False
        self._is_command_gone = False

    def run(self) -> int:
        writer = threading.Thread(target=self._write, name="writer", daemon=True)
        writer.start()
        self._selector.register(self._listener, selectors.EVENT_READ, self._accept)
        self._selector.register(self._control, selectors.EVENT_READ, self._read_control)

        while writer.is_alive():
            ready = self._selector.select(self._timeout_s())
            for key, _ in sorted(ready, key=lambda event: event[0].fileobj is self._control):  # output before messages
                key.data()  # the handler that was registered for this socket
            self._limit_backlog()
            if not ready and (self._ending or self._is_abandoned()):  # first read all that has been sent
                break

        self._work.put(None)
        writer.join()
        self._router.close()
        return int(self._router.has_lost_output)

    def _timeout_s(self) -> float:
        if self._ending:
            return 0
        # While the shims are paused, look more often, because no event tells that the backlog has shrunk.
        return _TICK_S / 20 if self._paused else _TICK_S

    def _is_abandoned(self) -> bool:
        """Whether the command, the shims and the job's process have all gone."""
        if not self._is_command_gone or self._shims:
            return False
        job = read_stat(self._job_pid) if self._job_pid else None
        return job is None or job.state == "Z"  # a zombie has exited

    def _accept(self) -> None:
        """Greet a shim with the kind of channel that each rank's streams need, and with our standard streams."""
        shim, _ = self._listener.accept()
        with contextlib.suppress(OSError):  # the shim has already gone
            if console.is_same_user(shim):
                socket.send_fds(shim, [self._greeting], [0, 1, 2])
                self._shims[shim] = bytearray()
                self._paused = False  # so that `_limit_backlog` pauses the new shim too, if need be
                self._selector.register(shim, selectors.EVENT_READ, partial(self._read_shim, shim))
                return
        shim.close()

    def _read_shim(self, shim: socket.socket) -> None:
        if not (data := _receive(shim)):
            self._selector.unregister(shim)
            del self._shims[shim]
            shim.close()
            return

        self._shims[shim] += data
        for source, output in console.take_frames(self._shims[shim]):
            self._received_bytes += len(output)
            self._work.put((partial(self._router.route, source, output), len(output)))
            if not self._has_seen_rank:
                self._has_seen_rank = True
                _send(self._control, b"!")  # tells the command that the first rank is connected

    def _read_control(self) -> None:
        if not (data := _receive(self._control)):
            self._selector.unregister(self._control)
            self._is_command_gone = True

        *lines, self._partial_request = (self._partial_request + data).split(b"\n")
        for request in map(json.loads, lines):
            if "say" in request:
                self._work.put((partial(self._router.say, request["say"].encode(errors="backslashreplace")), 0))
            self._job_pid = request.get("job", self._job_pid)
            self._router.job = request.get("job_id", self._router.job)
            self._ending = request.get("end", self._ending)

    def _limit_backlog(self) -> None:
        """Pause the shims once the unwritten output exceeds the limit, and resume them when it is down to half."""
        backlog = self._received_bytes - self._written_bytes
        paused = backlog > (BACKLOG_BYTES // 2 if self._paused else BACKLOG_BYTES)
        if paused != self._paused:
            self._paused = paused
            for shim in self._shims:
                _send(shim, console.PAUSE if paused else console.RESUME)

    def _write(self) -> None:
        while True:
            try:
                task = self._work.get(timeout=_TICK_S)
            except queue.Empty:
                # The router holds back bytes that may begin one of zrun's step markers. After a pause, they do not.
                self._router.flush_partial_markers()
                continue
            if task is None:
                return
            write, size = task
            write()
            self._written_bytes += size


def _receive(connection: socket.socket) -> bytes:
    try:
        return connection.recv(1 << 20)
    except OSError:
        return b""


def _send(connection: socket.socket, data: bytes) -> None:
    with contextlib.suppress(OSError):  # a closed connection is noticed at the next read
        connection.send(data, socket.MSG_DONTWAIT)


def main() -> int:
    # Schedulers signal every process, and the ranks print while they save.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, signal.SIG_IGN)
    listener, control = (socket.socket(fileno=int(word)) for word in sys.argv[1:3])
    return ConsoleProcess(listener, control, Layout(**json.loads(sys.argv[3]))).run()


if __name__ == "__main__":
    sys.exit(main())
