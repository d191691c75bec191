"""Copies the ranks' stdout and stderr to their spools and to the console. Standard library only.

    rank -> pipe or pseudo-terminal -> shim -> spool, a node-local file that the agent turns into the rank's log
                                            -> console, the process that shows the output to the user

The output carries *markers*, which say to which step the following lines belong. Writing one to the pipe in every step
would wake the shim even if the rank prints nothing. So a rank may leave its marker in a *slot*, a small file in memory,
and the shim puts it in front of the next output.

Sending the console empty output, `b""`, tells it that a stream has opened or closed.
"""

import contextlib
import fcntl
import os
import select
import subprocess
import termios
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from zrun.agent.shim import late_output
from zrun.agent.shim.console_link import ConsoleLink
from zrun.core.host import syscalls
from zrun.core.host.private_files import open_append
from zrun.core.ipc.console import STDERR, STDOUT, Channel, Source
from zrun.formats.logs.markers import LONGEST, is_marker
from zrun.formats.logs.spools import inlet_path, slot_path, spool_path

_PIPE_BYTES: Final = 1 << 18
_NOTHING_UNREAD: Final = bytes(4)
_TICK_S: Final = 0.25
"""The interval for following the terminal's size, and for showing that held-back output is not a hang."""


class _Stream:
    """One pipe or pseudo-terminal, and the spool that it is copied to. The constructor raises OSError.

    The rank opens it by a path, its *inlet*, and the shim reads from the descriptor `outlet`.
    """

    def __init__(self, folder: Path, source: Source, terminal: int | None) -> None:
        self.source = source
        self._terminal = terminal
        """The descriptor of the user's terminal, whose size this stream follows. It is None for a pipe."""
        self._window_size = b""
        self._slot: int | None = None
        """The file in which the rank leaves a step marker instead of writing it to the pipe."""
        self._marker = b""
        """The last marker that was taken from the slot."""
        self.lost_bytes = 0
        """The bytes that could not be written to the spool since the last successful write."""
        self.error = ""

        with contextlib.ExitStack() as stack:
            self._spool = open_append(spool_path(folder, source.rank, source.stream))
            stack.callback(os.close, self._spool)
            inlet = inlet_path(folder, source.rank, source.stream)
            inlet.unlink(missing_ok=True)
            stack.callback(inlet.unlink, missing_ok=True)
            self.outlet = self._open_pipe(inlet) if terminal is None else self._open_terminal(inlet, stack)
            stack.callback(os.close, self.outlet)
            os.set_blocking(self.outlet, False)
            self._terminal_path = None if terminal is None else inlet.readlink()
            if terminal is None:
                with contextlib.suppress(OSError):  # the rank then writes all markers to the pipe
                    self._slot = self._open_slot(slot_path(inlet), stack)
            self._resources = stack.pop_all()
        self.follow_size()

    @staticmethod
    def _open_pipe(inlet: Path) -> int:
        os.mkfifo(inlet, 0o600)
        outlet = os.open(inlet, os.O_RDWR | os.O_CLOEXEC)
        with contextlib.suppress(OSError):  # above this user's limit: the default size works too
            fcntl.fcntl(outlet, fcntl.F_SETPIPE_SZ, _PIPE_BYTES)
        return outlet

    @staticmethod
    def _open_slot(link: Path, stack: contextlib.ExitStack) -> int:
        link.unlink(missing_ok=True)
        slot = syscalls.anonymous_file("zrun-marker")
        stack.callback(os.close, slot)
        os.write(slot, bytes(LONGEST))
        stack.callback(link.unlink, missing_ok=True)
        link.symlink_to(f"/proc/{os.getpid()}/fd/{slot}")
        return slot

    @staticmethod
    def _open_terminal(inlet: Path, stack: contextlib.ExitStack) -> int:
        outlet, other_end = os.openpty()
        stack.callback(os.close, other_end)  # stays open, so that reads do not fail before the rank has opened it
        modes = termios.tcgetattr(other_end)
        modes[1] &= ~termios.OPOST  # the real terminal translates newlines
        termios.tcsetattr(other_end, termios.TCSANOW, modes)
        inlet.symlink_to(os.ttyname(other_end))
        return outlet

    def move_to(self, folder: Path, source: Source) -> None:
        """Serve another job's spool, which also gets the output so far. The writers notice nothing. Raises OSError."""
        self.source = source
        with Path(f"/proc/self/fd/{self._spool}").open("rb") as old_spool:
            spool = open_append(spool_path(folder, source.rank, source.stream))
            os.dup2(spool, self._spool, inheritable=False)
            os.close(spool)
            while piece := old_spool.read(_PIPE_BYTES):
                self._store(memoryview(piece.lstrip(b"\0")))  # the agent punches holes into a long spool

        inlet = inlet_path(folder, source.rank, source.stream)
        inlet.symlink_to(self._terminal_path or f"/proc/{os.getpid()}/fd/{self.outlet}")
        self._resources.callback(inlet.unlink, missing_ok=True)

    def follow_size(self) -> None:
        if self._terminal is not None:
            with contextlib.suppress(OSError):  # the terminal was closed
                if (size := fcntl.ioctl(self._terminal, termios.TIOCGWINSZ, bytes(8))) != self._window_size:
                    self._window_size = size
                    fcntl.ioctl(self.outlet, termios.TIOCSWINSZ, size)

    def read(self) -> bytes:
        """Return the available output, up to about a full pipe, after appending it to the spool."""
        data = bytearray()
        with contextlib.suppress(OSError):  # nothing more to read
            while len(data) < _PIPE_BYTES and (piece := self._read_piece()):
                data += piece
        if data:
            self._store(memoryview(data))
        return bytes(data)

    def _read_piece(self) -> bytes:
        """Read once, and put a new marker from the slot first. The rank leaves the slot alone while output waits."""
        if self._slot is None:
            return os.read(self.outlet, _PIPE_BYTES)
        # FIONREAD gives the number of unread bytes. The slot is read only while some output waits.
        if fcntl.ioctl(self.outlet, termios.FIONREAD, _NOTHING_UNREAD) == _NOTHING_UNREAD:
            return b""

        marker = os.pread(self._slot, LONGEST, 0).rstrip()
        piece = os.read(self.outlet, _PIPE_BYTES)
        # Leave out a marker that was passed on already, or that is half written. The latter happens if output of
        # another thread or process arrives just while the rank writes the slot.
        if marker == self._marker or not is_marker(marker):
            return piece
        self._marker = marker
        return marker + piece

    def _store(self, data: memoryview) -> None:
        try:
            if self.lost_bytes:
                os.write(self._spool, f"\n[zrun: {self.lost_bytes} bytes left out here: {self.error}]\n".encode())
                self.lost_bytes = 0
            while data:
                data = data[os.write(self._spool, data) :]
        except OSError as error:
            self.lost_bytes += len(data)
            self.error = error.strerror or str(error)

    def open_reader(self) -> int:
        """Return a new descriptor, which reaches its end once this stream and all writers are closed."""
        if self._terminal is not None:
            return os.dup(self.outlet)
        # `outlet` is also open for writing, so a copy of it would never reach the end.
        return os.open(f"/proc/self/fd/{self.outlet}", os.O_RDONLY | os.O_CLOEXEC)

    def touch(self) -> None:
        """Update the spool's time, so that the agent does not take a rank that the console holds up for hung."""
        with contextlib.suppress(OSError):
            os.utime(self._spool)

    def close(self) -> None:
        if self.lost_bytes:
            # With no data, this writes only the note about the lost bytes.
            self._store(memoryview(b""))
        with contextlib.suppress(OSError):
            self._resources.close()


class OutputRelay:
    """Gives each rank pipes or pseudo-terminals for its output, and copies from them on a thread of its own.

    The shim holds both ends of each channel for the whole attempt, so a rank's writes never fail: not on a full disk,
    not when the terminal is closed, and not when the console or the agent dies. Output that a spool does not take is
    counted. Only a console with a large backlog makes ranks wait, as a slow reader does under torchrun.

    A rank finds its channels as files in the spool directory. If they could not be created, it writes to the spools
    itself. Channels are served in the order in which they became readable, which keeps the order between ranks.
    """

    def __init__(self, link: ConsoleLink) -> None:
        self._link = link
        self.ranks_stdin = link.streams[0] if link.streams else subprocess.DEVNULL
        """The stdin of the user's console, if the job has one."""
        self._streams: dict[int, _Stream] = {}
        self._lock = threading.Lock()
        self._readable = select.epoll()
        self._loss_reported = False
        """Whether `take_loss` has returned a loss in this attempt."""
        self.late_output_error = ""
        """Why a channel could not be kept open for the strays."""
        threading.Thread(target=self._run, name="output", daemon=True).start()

    def open(self, folder: Path, attempt: int, ranks: Sequence[int]) -> None:
        """Replace all channels with new ones for these ranks. Raises OSError, and then there are none."""
        self.close_streams()
        try:
            with self._lock:
                for local_rank, rank in enumerate(ranks):
                    for stream_id, channel in zip((STDOUT, STDERR), self._link.channels(local_rank), strict=True):
                        self._open_channel(folder, Source(attempt, rank, local_rank, stream_id), channel)
        except (OSError, termios.error) as error:
            self.close_streams(announce=False)
            raise OSError(*error.args) from error

        with self._lock:
            for opened in self._streams.values():
                self._link.send(opened.source, b"")

    def move_to(self, folder: Path, attempt: int, rank: int) -> None:
        """Keep the channels of the node's only rank, which continues as `rank` of another job. Raises OSError."""
        with self._lock:
            for stream in self._streams.values():
                stream.move_to(folder, Source(attempt, rank, 0, stream.source.stream))
            if Channel.STDOUT in self._link.channels(0):
                self._open_channel(folder, Source(attempt, rank, 0, STDERR), Channel.STDOUT)

    def add(self, folder: Path, attempt: int, rank: int) -> None:
        """Create channels for a further rank of a job's only node, unless it has them. Raises OSError."""
        try:
            with self._lock:
                if any(opened.source.rank == rank for opened in self._streams.values()):
                    return
                # On a job's only node, the local rank equals the rank.
                for stream_id, channel in zip((STDOUT, STDERR), self._link.channels(rank), strict=True):
                    self._open_channel(folder, Source(attempt, rank, rank, stream_id), channel)
                for opened in self._streams.values():
                    if opened.source.rank == rank:
                        self._link.send(opened.source, b"")
        except termios.error as error:
            raise OSError(*error.args) from error

    def _open_channel(self, folder: Path, source: Source, channel: Channel) -> None:
        # This stream shares the channel of the rank's stdout, as after `2>&1`.
        if channel is Channel.STDOUT:
            inlet = inlet_path(folder, source.rank, source.stream)
            inlet.unlink(missing_ok=True)
            inlet.symlink_to(inlet_path(folder, source.rank, STDOUT))
            return
        stream = _Stream(folder, source, self._link.streams[source.stream] if channel is Channel.TERMINAL else None)
        self._streams[stream.outlet] = stream
        self._readable.register(stream.outlet, select.EPOLLIN | select.EPOLLET)

    def drain(self) -> None:
        """Copy all that was written so far. Call before reporting an exit, so that the spool has the last lines."""
        with self._lock:
            self._copy_readable()
            for stream in self._streams.values():
                self._copy(stream)

    def close_streams(self, *, announce: bool = True, late_log: late_output.LateLog | None = None) -> None:
        """Close all channels. With `late_log`, strays can still write: to the console, or else to that file."""
        self.drain()
        with self._lock:
            for stream in self._streams.values():
                self._readable.unregister(stream.outlet)
                if late_log is not None:
                    self._hand_over(stream, late_log)
                stream.close()
                if announce:
                    self._link.send(stream.source, b"")
            self._streams = {}
            self._loss_reported = False

    def _hand_over(self, stream: _Stream, log: late_output.LateLog) -> None:
        console_stream = self._link.streams[stream.source.stream] if self._link.streams else None
        try:
            reader = stream.open_reader()
            try:
                late_output.start_copying(reader, console_stream, log)
            finally:
                os.close(reader)
        except OSError as error:
            self.late_output_error = str(error)

    def close(self) -> None:
        self.close_streams()
        with self._lock:
            self._link.close()

    def take_loss(self) -> str:
        """Return why a spool has lost output, once per attempt, or ""."""
        error = next((stream.error for stream in self._streams.values() if stream.error), "")
        if self._loss_reported or not error:
            return ""
        self._loss_reported = True
        return error

    def _run(self) -> None:
        while True:
            poller = select.poll()
            with self._lock:
                if self._link.socket is not None:
                    events = select.POLLIN
                    if self._link.has_unsent:
                        events |= select.POLLOUT
                    poller.register(self._link.socket, events)
                # Read the ranks' output only while the console keeps up. Otherwise their pipes fill, and they wait.
                if not self._link.congested:
                    poller.register(self._readable, select.POLLIN)
            poller.poll(_TICK_S * 1000)

            with self._lock:
                self._link.exchange()
                for stream in self._streams.values():
                    stream.follow_size()
                    if self._link.congested:
                        stream.touch()
                if not self._link.congested:
                    self._copy_readable()

    def _copy_readable(self) -> None:
        for outlet, _ in self._readable.poll(0):
            self._copy(self._streams[outlet])

    def _copy(self, stream: _Stream) -> None:
        if data := stream.read():
            self._link.send(stream.source, data)
        if len(data) >= _PIPE_BYTES:  # there may be more, for which no new event would come
            self._readable.modify(stream.outlet, select.EPOLLIN | select.EPOLLET)
