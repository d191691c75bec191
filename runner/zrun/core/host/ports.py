"""Finds a free TCP port, and the process that holds a taken one."""

import errno
import os
import pwd
import random
import socket
from contextlib import suppress
from typing import Final

from zrun.core.errors import LaunchError
from zrun.core.host import procfs

PORTS: Final = range(20000, 32000)
"""These lie below the ports that Linux gives to outgoing connections, so none is taken that way after its probe."""

# The columns of /proc/net/tcp, and the state of a listening socket.
_ADDRESS: Final = 1
_STATE: Final = 3
_UID: Final = 7
_INODE: Final = 9
_LISTEN: Final = "0A"


def free_port(besides: int = 0) -> int:
    """Return a port that is free now, other than `besides`. Raises LaunchError."""
    for port in random.sample(PORTS, 64):
        if port != besides and is_free(port):
            return port
    raise LaunchError("no free TCP port on this node")


def is_free(port: int) -> bool:
    """Whether a server could listen on the port on all addresses. Closed connections that linger do not count."""
    return _is_free_in_family(port, socket.AF_INET) and _is_free_in_family(port, socket.AF_INET6)


def _is_free_in_family(port: int, family: int) -> bool:
    try:
        probe = socket.socket(family)
    except OSError:
        return True  # no such protocol on this machine
    with probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("", port))
        except OSError as error:
            return error.errno == errno.EADDRNOTAVAIL  # the protocol has no address here, so nobody holds the port
    return True


def describe_holder(port: int) -> str:
    """Return, for example, `process 4242 (tensorboard) of user root`, or an empty string if it is unknown.

    Only the owner of another user's socket is visible. Arguments are omitted because they may contain secrets.
    """
    rows = [*procfs.socket_table("tcp"), *procfs.socket_table("tcp6")]
    # A socket with inode 0 belongs to no process.
    rows = [row for row in rows if row[_ADDRESS].endswith(f":{port:04X}") and row[_INODE] != "0"]
    if not rows:
        return ""

    # A server's accepted connections have the same local port. Prefer its listening socket.
    row = max(rows, key=lambda row: row[_STATE] == _LISTEN)
    user = row[_UID]
    with suppress(KeyError):
        user = pwd.getpwuid(int(user)).pw_name
    for pid in sorted(procfs.pids()):
        if int(row[_INODE]) in procfs.sockets_of(pid):
            return f"process {pid} ({os.fsdecode(procfs.read_proc(pid, 'comm')).strip()}) of user {user}"
    return f"a process of user {user}"
