"""Reads what a process has mapped, and how much of it is still shared with its parent, at a cost independent of size.

The kernel's exact answer, /proc/PID/smaps, walks every page under a lock that the process needs to allocate memory.
That takes about a second per 100 GB. /proc/PID/pagemap can instead be read in small windows.
"""

import mmap
import os
import re
from typing import Final, NamedTuple

from zrun.core.host.procfs import PROC, read_proc

# A line of /proc/PID/maps has the address range, permissions, offset, device, inode and path. The permissions end in
# `p` for a private mapping, and in `s` for a shared one:
#     7f10a000-7f10c000 rw-s 00000000 00:19 42    /dev/shm/torch_123
_RANGE: Final = rb"^([0-9a-f]+)-([0-9a-f]+) "
_PRIVATE: Final = re.compile(_RANGE + rb"rw.p", re.MULTILINE)
_SHARED: Final = re.compile(_RANGE + rb"...s \S+ \S+ \S+ +(.*)", re.MULTILINE)
_SNAPSHOT: Final = b"memfd:zrun-memory-"
_WINDOWS: Final = 512
_WINDOW_PAGES: Final = 64
_ENTRY_BYTES: Final = 8
_INHERITED_PAGE: Final = 0x80
_OWN_PAGE: Final = 0x81
"""The top byte of an entry in pagemap: present and anonymous, without and with the bit for "mapped only here"."""


class Mappings(NamedTuple):
    """The number of a process's mappings, and the bytes that map zrun's snapshots and other files in /dev/shm."""

    number: int = 0
    snapshot_bytes: int = 0
    shm_bytes: int = 0


def read_maps(pid: int) -> bytes:
    return read_proc(pid, "maps")


def summarize(maps: bytes) -> Mappings:
    snapshot_bytes = 0
    shm_bytes = 0
    for start, end, path in _SHARED.findall(maps):
        size = int(end, 16) - int(start, 16)
        if _SNAPSHOT in path:
            snapshot_bytes += size
        elif path.startswith(b"/dev/shm/"):
            shm_bytes += size
    return Mappings(maps.count(b"\n"), snapshot_bytes, shm_bytes)


def inherited_share(pid: int, maps: bytes) -> float | None:
    """Estimate the share of a process's anonymous pages that another process has too. None if the kernel won't say.

    It examines one window of pages at every multiple of `stride`, which gives at most about _WINDOWS windows. With 4
    KiB pages, 100 GiB have 409,600 windows, of which every 1,025th is read.
    """
    window_bytes = _WINDOW_PAGES * mmap.PAGESIZE
    ranges = [(int(start, 16), int(end, 16)) for start, end in _PRIVATE.findall(maps)]
    window_count = sum(end - start for start, end in ranges) // window_bytes
    # The stride is a power of two, so the same addresses are sampled while the process grows, until its size doubles.
    # It is then made odd, so that the samples do not always hit the start of the allocator's aligned arenas.
    power_of_two = 1 << (window_count // _WINDOWS).bit_length()
    stride = window_bytes * (power_of_two | 1)

    flags = bytearray()
    try:
        with (PROC / str(pid) / "pagemap").open("rb", buffering=0) as file:
            for start, end in ranges:
                for address in range(start - start % stride, end, stride):
                    # Read only the part of the window that lies inside this mapping.
                    first = max(start, address) // mmap.PAGESIZE
                    pages = min(end, address + window_bytes) // mmap.PAGESIZE - first
                    if pages > 0:
                        entries = os.pread(file.fileno(), pages * _ENTRY_BYTES, first * _ENTRY_BYTES)
                        # Each page has one little-endian entry, so its top byte comes last.
                        flags += entries[_ENTRY_BYTES - 1 :: _ENTRY_BYTES]
    except OSError:
        return None

    inherited = flags.count(_INHERITED_PAGE)
    present = inherited + flags.count(_OWN_PAGE)
    return inherited / present if present else None
