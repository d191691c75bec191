"""The shim's connection to the console process (core/ipc/console.py). Standard library only.

That process shows the ranks' output to the user. It greets the shim with the user's three standard streams, and with a
`Channel` for each local rank's stdout and stderr, which says whether the rank gets a pipe or a terminal.
"""

import contextlib
import json
import os
import socket
from typing import Final

from zrun.core.ipc import console
from zrun.core.ipc.console import Channel, Source

_GREETING_S: Final = 4.0
"""The timeout for the greeting. It is less than the silence after which the agent replaces its shim."""
_FLUSH_S: Final = 4.0


class ConsoleLink:
    """Sends output to the console without ever blocking or raising.

    Frames that the socket does not take wait in a buffer. While it is not empty, or the console has asked for a pause,
    the link is `congested` and the caller should stop reading from the ranks. Once the console is gone, the link
    discards everything and is never congested. A link without a console is in that state from the start.
    """

    def __init__(self) -> None:
        self.socket: socket.socket | None = None
        self.streams: list[int] = []
        """The user's own stdin, stdout and stderr."""
        self._channels: list[list[str]] = []
        """For each local rank, the names of its channels for stdout and stderr."""
        self._unsent = bytearray()
        self._paused = False

    @classmethod
    def connect(cls, name: str) -> "ConsoleLink":
        """Return a link to the named console, or one without a console if there is none."""
        link = cls()
        if not name:
            return link

        connection = socket.socket(socket.AF_UNIX)
        try:
            connection.settimeout(_GREETING_S)
            connection.connect(console.address(name))
            if console.is_same_user(connection):
                # Receive up to 64 KiB of JSON, and the descriptors of the three streams.
                greeting, streams, _, _ = socket.recv_fds(connection, 1 << 16, 3)
                for descriptor in streams:
                    os.set_inheritable(descriptor, False)
                link._channels = json.loads(greeting)
                link.streams = streams
                link.socket = connection
                connection.setblocking(False)
        except (OSError, ValueError):
            pass  # the command that started the job has exited

        if link.socket is None:
            connection.close()
        return link

    def channels(self, local_rank: int) -> list[Channel]:
        """Return a rank's channels for stdout and stderr. A rank that the script adds gets those of the last rank."""
        if self._channels:
            return [Channel(name) for name in self._channels[min(local_rank, len(self._channels) - 1)]]
        return [Channel.PIPE, Channel.PIPE]

    @property
    def congested(self) -> bool:
        return self._paused or bool(self._unsent)

    @property
    def has_unsent(self) -> bool:
        return bool(self._unsent)

    def send(self, source: Source, data: bytes) -> None:
        if self.socket is not None:
            self._unsent += console.encode_frame(source, data)
            self.exchange()

    def exchange(self) -> None:
        """Send what the socket takes, and read the console's requests."""
        if self.socket is None:
            return
        try:
            with contextlib.suppress(BlockingIOError):
                while self._unsent:
                    del self._unsent[: self.socket.send(self._unsent)]
            with contextlib.suppress(BlockingIOError):
                if not (requests := self.socket.recv(4096)):
                    raise ConnectionResetError  # an empty read means that the console has closed its end
                # Only the console's latest request counts.
                self._paused = requests.endswith(console.PAUSE)
        except OSError:
            self._disconnect()

    def close(self) -> None:
        if self.socket is not None:
            with contextlib.suppress(OSError):
                self.socket.settimeout(_FLUSH_S)
                self.socket.sendall(self._unsent)
            self._disconnect()

    def _disconnect(self) -> None:
        assert self.socket is not None
        self.socket.close()
        self.socket = None
        self._unsent = bytearray()
        self._paused = False
