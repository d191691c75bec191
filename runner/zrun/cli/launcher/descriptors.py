"""Finds the descriptors that zrun's caller has opened for the command, and offers them to its rank.

A command may use descriptors, as in `3<data` or `--config <(...)`. Its rank is started by the shim, and so does not
inherit them. The offer also has the position of each input file, and lists the pipes that can be read only once.
"""

import fcntl
import os
import secrets
import select
import stat
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from zrun.core.errors import UsageError
from zrun.core.host.syscalls import anonymous_file
from zrun.core.ipc.descriptors import MOST, Offer

_WRITER_ENDS_S: Final = 2.0
"""How long to wait for the program in `<(...)` to finish writing."""


def offer(words: Sequence[str]) -> None:
    """Announce the descriptors to the processes that this one starts. Raises UsageError if there are too many."""
    numbers = _inherited()
    if not numbers:
        return
    if len(numbers) > MOST:
        raise UsageError(f"zrun has inherited {len(numbers)} descriptors, and can pass on only {MOST}")

    positions = []
    read_once_pipes = []
    for number in numbers:
        if fcntl.fcntl(number, fcntl.F_GETFL) & os.O_ACCMODE != os.O_RDONLY:
            continue  # an output, as in `3>log`, is passed on as it is
        # The shell turns `<(...)` into a word such as /dev/fd/63. Only a pipe that is named so is taken for an input.
        is_named = any(word.endswith((f"/dev/fd/{number}", f"/proc/self/fd/{number}")) for word in words)
        if is_named and stat.S_ISFIFO(os.fstat(number).st_mode) and not _replace_pipe_with_file(number):
            read_once_pipes.append(number)
        elif stat.S_ISREG(os.fstat(number).st_mode):  # a file, or a pipe that has just been replaced with one
            with suppress(OSError):  # a descriptor that was opened with O_PATH has no position
                positions.append((number, os.lseek(number, 0, os.SEEK_CUR)))

    Offer(f"zrun-descriptors-{secrets.token_hex(8)}", numbers, positions, read_once_pipes).export()


def _inherited() -> list[int]:
    """Return the descriptors from the caller, other than the standard streams. Python's own are not inheritable."""
    numbers = []
    for number in sorted(int(entry.name) for entry in Path("/proc/self/fd").iterdir()):
        with suppress(OSError):  # the descriptor that listed the folder is closed by now
            if number > 2 and os.get_inheritable(number):
                numbers.append(number)
    return numbers


def _replace_pipe_with_file(number: int) -> bool:
    """Replace a pipe with a file of its content, if its writer has finished. Return whether it was replaced.

    That is the case with `<(envsubst < a.json)`. A restart can then read it again, and the next command can compare it.
    """
    hang_up = select.poll()
    hang_up.register(number, select.POLLHUP)
    if not hang_up.poll(_WRITER_ENDS_S * 1000):
        return False

    with os.fdopen(anonymous_file("substitution"), "wb") as copy:
        while data := os.read(number, 1 << 16):
            copy.write(data)
        copy.seek(0)
        os.dup2(copy.fileno(), number)
    return True
