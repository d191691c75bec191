"""The protocol between a shim and the console process, which shows the ranks' output.

It is used when zrun is called in torchrun's place, as in `zrun --nproc-per-node 2 train.py`.

The console listens on the abstract Unix socket that ZRUN_CONSOLE names. It greets each shim with one line of JSON, the
`Channel` of each local rank's stdout and stderr, and attaches its own three standard streams. The shim then sends
frames of output. The console always reads them, and answers PAUSE or RESUME as its backlog grows and shrinks. Either
side may disappear at any time. Standard library only.
"""

import os
import socket
import struct
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from zrun.core.compat import StrEnum

STDOUT: Final = 1
STDERR: Final = 2
PAUSE: Final = b"p"
RESUME: Final = b"r"
_HEADER: Final = struct.Struct("<IIIBI")
"""Begins each frame: the four fields of its `Source`, and the length of its data."""
_CREDENTIALS: Final = struct.Struct("iII")
"""The pid, uid and gid that SO_PEERCRED returns."""


class Channel(StrEnum):
    """What a rank gets as stdout or stderr."""

    PIPE = "pipe"
    TERMINAL = "terminal"
    STDOUT = "stdout"
    """For stderr: the same channel as stdout, which preserves their order when both go to one place."""


@dataclass(frozen=True, slots=True)
class Source:
    """One output stream of one rank."""

    attempt: int
    rank: int
    local_rank: int
    stream: int
    """The descriptor's number: 1 for stdout, or 2 for stderr."""


def encode_frame(source: Source, data: bytes) -> bytes:
    """Frame a piece of output, which may contain step markers. Empty `data` opens or closes the stream."""
    return _HEADER.pack(source.attempt, source.rank, source.local_rank, source.stream, len(data)) + data


def take_frames(buffer: bytearray) -> Iterator[tuple[Source, bytes]]:
    """Remove the complete frames from the start of `buffer` and yield them."""
    while len(buffer) >= _HEADER.size:
        *source, size = _HEADER.unpack_from(buffer)
        end = _HEADER.size + size
        if len(buffer) < end:
            return
        data = bytes(buffer[_HEADER.size : end])
        del buffer[:end]
        yield Source(*source), data


def address(name: str) -> str:
    """Return the address of an abstract socket, which starts with a NUL byte and has no file."""
    return f"\0{name}"


def peer_pid(connection: socket.socket) -> int:
    """Return the process at the other end, or 0 if it is outside this PID namespace."""
    credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    return int(_CREDENTIALS.unpack(credentials)[0])


def is_same_user(connection: socket.socket) -> bool:
    """Abstract sockets have no permissions, so both sides check the other's user."""
    credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    return bool(_CREDENTIALS.unpack(credentials)[1] == os.geteuid())
