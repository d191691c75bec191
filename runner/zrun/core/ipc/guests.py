"""The protocol by which a command's coordinator and agent also serve the command's launches, as their *guests*.

In `zrun python sweep.py`, the command is a job, and already has a coordinator and an agent. If the script then starts
torchrun, a *takeover process* runs that launch, and uses those two servers instead of starting its own.

Both listen on an abstract Unix socket while their job may launch. The takeover process connects to each, and sends an
`Offer` with a file descriptor for the log. The guest is served for as long as that connection lasts:

- The agent sends START_SHIM with three descriptors, and KILL_SHIM. The takeover process starts the shim, so that the
  ranks inherit the launcher's limits, affinity, umask and streams, and not the agent's.
- The takeover process shuts down its sending side to end the service.
- The server's last message is EXIT, with the code that a process of its own would have returned.

Standard library only.
"""

import hashlib
import json
import os
import socket
import struct
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from zrun.core.ipc import console
from zrun.core.run_dir import RunFolder

START_SHIM: Final = "start-shim"
KILL_SHIM: Final = "kill-shim"
EXIT: Final = "exit"
TIMEOUT_S: Final = 10.0
"""The longest wait for the rest of a message that has begun."""
_LENGTH: Final = struct.Struct("<I")
_MOST_DESCRIPTORS: Final = 3


@dataclass(frozen=True, slots=True)
class Offer:
    """A launch's run, the launcher's environment, and the port that its coordinator had before, or 0."""

    run_dir: str
    variables: dict[str, str]
    port: int


def address(command: RunFolder, program: str) -> str:
    """Return where the `coordinator` or the `agent` of a command's job listens."""
    digest = hashlib.sha256(os.fsencode(command.root.absolute())).hexdigest()[:16]
    return console.address(f"zrun-guests-{program}-{digest}")


def connect(command: RunFolder, program: str) -> socket.socket:
    """Connect to the command's coordinator or agent.

    Raises OSError unless the program runs as this user, and sees the same files and processes as the caller.
    """
    connection = socket.socket(socket.AF_UNIX)
    try:
        connection.settimeout(TIMEOUT_S)
        connection.connect(address(command, program))
        if not (console.is_same_user(connection) and _shares_namespaces(console.peer_pid(connection))):
            raise PermissionError(f"the {program} runs as another user or in another container")
    except OSError:
        connection.close()
        raise
    return connection


def _shares_namespaces(pid: int) -> bool:
    """Whether that process sees the same mounts and process ids as this one."""
    links = [(Path(f"/proc/{pid}/ns/{kind}"), Path(f"/proc/self/ns/{kind}")) for kind in ("mnt", "pid")]
    return all(theirs.readlink() == own.readlink() for theirs, own in links)


def send(connection: socket.socket, message: dict[str, Any], descriptors: Sequence[int] = ()) -> None:
    """Send the message's length with the descriptors attached, and then its JSON. Raises OSError."""
    data = json.dumps(message).encode()
    socket.send_fds(connection, [_LENGTH.pack(len(data))], descriptors)
    connection.sendall(data)


def receive(connection: socket.socket) -> tuple[dict[str, Any], list[int]]:
    """Return the next message and its descriptors. Raises OSError, also if the other side has hung up."""
    header, descriptors, _, _ = socket.recv_fds(connection, _LENGTH.size, _MOST_DESCRIPTORS)
    try:
        for descriptor in descriptors:
            os.set_inheritable(descriptor, False)
        # The first read may have returned only a part of the length.
        (length,) = _LENGTH.unpack(header + _read(connection, _LENGTH.size - len(header)))
        return json.loads(_read(connection, length)), descriptors
    except OSError:
        for descriptor in descriptors:
            os.close(descriptor)
        raise


def _read(connection: socket.socket, size: int) -> bytes:
    data = bytearray()
    while len(data) < size:
        if not (part := connection.recv(size - len(data))):
            raise ConnectionResetError
        data += part
    return bytes(data)
