"""Byte counters of this node's TCP connections, from the kernel's sock_diag interface (what `ss -ti` shows).

/proc/PID/io misses them: it counts read() and write(), but not recv() and send().
"""

import socket
import struct
from collections.abc import Iterator
from typing import Final

_NETLINK_SOCK_DIAG: Final = 4
_SOCK_DIAG_BY_FAMILY: Final = 20
_DUMP_REQUEST: Final = 0x301
_INET_DIAG_INFO: Final = 2
_ESTABLISHED: Final = 1 << 1
_HEADER: Final = struct.Struct("=IHH8x")
"""nlmsghdr: length, type, flags."""
_REQUEST: Final = struct.Struct("=BBBxI48x")
"""inet_diag_req_v2: family, protocol, extensions, states."""
_SOCKET: Final = struct.Struct("=4xHH60xI")
"""inet_diag_msg: local and remote port in network byte order, inode."""
_ATTRIBUTE: Final = struct.Struct("=HH")
"""rtattr: length, type."""
_COUNTERS: Final = struct.Struct("=120xQQ")
"""tcp_info: bytes acknowledged and received."""


def tcp_bytes(ignored_port: int = 0) -> dict[int, int]:
    """Socket inode -> bytes transferred so far; empty where the kernel does not tell.

    `ignored_port` is for torch's store, whose traffic is no sign of progress: NCCL polls it during a hang too.
    """
    counters = {}
    for family in (socket.AF_INET, socket.AF_INET6):
        try:
            for message in _dump(family):
                local, remote, inode = _SOCKET.unpack_from(message)
                if socket.htons(ignored_port) not in (local, remote):
                    counters[inode] = _transferred(message)
        except (OSError, struct.error):
            continue  # a sandbox or a kernel without this interface
    return counters


def _dump(family: int) -> Iterator[bytes]:
    """Yield the kernel's message about each established connection."""
    # The extensions are a bit mask, in which bit N - 1 asks for the attribute of type N.
    request = _REQUEST.pack(family, socket.IPPROTO_TCP, 1 << (_INET_DIAG_INFO - 1), _ESTABLISHED)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG) as kernel:
        kernel.settimeout(0.1)
        kernel.send(_HEADER.pack(_HEADER.size + len(request), _SOCK_DIAG_BY_FAMILY, _DUMP_REQUEST) + request)
        while reply := kernel.recv(1 << 16):
            offset = 0
            while offset < len(reply):
                length, kind, _ = _HEADER.unpack_from(reply, offset)
                if kind != _SOCK_DIAG_BY_FAMILY:  # the end of the dump, or an error
                    return
                yield reply[offset + _HEADER.size : offset + length]
                offset += _aligned(length)


def _transferred(message: bytes) -> int:
    """Return the bytes sent and received, from the tcp_info among the message's attributes."""
    offset = _SOCKET.size
    while offset < len(message):
        length, kind = _ATTRIBUTE.unpack_from(message, offset)
        if kind == _INET_DIAG_INFO:
            return int(sum(_COUNTERS.unpack_from(message, offset + _ATTRIBUTE.size)))
        offset += _aligned(length)
    return 0


def _aligned(length: int) -> int:
    """Round up to netlink's alignment of 4 bytes. The result is never 0, so that a loop over messages advances."""
    return max(4, (length + 3) & ~3)
