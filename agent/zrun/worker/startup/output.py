"""Connects a rank's stdout and stderr to the shim.

The shim reads each from a *channel*, such as a pipe, and copies it to the console and to a *spool*, a node-local file.
"""

import ctypes
import io
import os
import sys
from pathlib import Path
from typing import Final

from zrun.core.host.private_files import open_append
from zrun.formats.logs.spools import inlet_path, spool_path

_IONBF: Final = 2
"""The mode of C's `setvbuf` that turns buffering off."""


def reopen(folder: Path, rank: int) -> None:
    """Point fd 1 and 2 at the shim's channels, or at the spools themselves if it has made none. Raises OSError."""
    for descriptor, stream in ((1, sys.stdout), (2, sys.stderr)):
        if stream is not None:
            stream.flush()
        connect(folder, rank, descriptor)


def connect(folder: Path, rank: int, descriptor: int) -> None:
    """Point one descriptor at its channel or spool, and leave Python's buffer as it is."""
    try:  # also for reading, so that a write cannot fail with EPIPE if the shim dies
        target = os.open(inlet_path(folder, rank, descriptor), os.O_RDWR | os.O_NOCTTY | os.O_CLOEXEC)
    except OSError:
        target = open_append(spool_path(folder, rank, descriptor))
    os.dup2(target, descriptor)  # inheritable: the script's own children write there too
    os.close(target)


def unbuffer() -> None:
    """Make the standard streams what `python -u` would have made of the current fd 1 and 2.

    The objects stay the same, because modules that a standby has imported may hold them.
    """
    libc = ctypes.CDLL(None)
    try:
        libc.setvbuf(ctypes.c_void_p.in_dll(libc, "stdout"), None, _IONBF, 0)
    except (AttributeError, ValueError):
        pass  # this libc has no `stdout` symbol

    for descriptor, stream in ((1, sys.__stdout__), (2, sys.__stderr__)):
        # A TextIOWrapper remembers whether its previous file was seekable, so initialize it again, in place.
        if type(stream) is io.TextIOWrapper:
            raw = io.FileIO(descriptor, "w", closefd=False)
            raw.name = stream.name
            io.TextIOWrapper.__init__(stream, raw, stream.encoding, stream.errors, "\n", write_through=True)
            stream.mode = "w"  # type: ignore[misc]
    if type(sys.__stdin__) is io.TextIOWrapper:
        sys.__stdin__.reconfigure(write_through=True)
