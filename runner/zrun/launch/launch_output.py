"""Checks and repeats the output of a finished launch, when a resumed command skips that launch.

Take a shell script with `torchrun eval.py | tee eval.log`, followed by further commands. If it is resumed after that
launch has finished, zrun does not run the launch again. But the later commands may read its output:

- Files, such as a table of scores. `describe_results` records them at the launch's end, and `lost_results` checks them
  before the launch is skipped.
- Printed lines. `print_again` repeats them from the logs.
"""

import hashlib
import heapq
import os
from collections.abc import Iterator
from contextlib import suppress
from itertools import takewhile
from pathlib import Path
from typing import Final

from zrun.core.host import procfs
from zrun.core.host.private_files import open_plain
from zrun.core.run_dir import RunFolder
from zrun.core.storage import reads
from zrun.formats.logs import files as logs
from zrun.launch.streams.layout import NAMES
from zrun.migrations.input_records import read_inputs

_END_BYTES: Final = 1 << 16


def describe_results(folder: RunFolder) -> dict[str, tuple[int, str]]:
    """Return the size of each file that the ranks have written, and a digest of its end."""
    results = {}
    for file in sorted(read_inputs(folder).results):
        with suppress(OSError):
            if reads.is_file(Path(file)):
                size = Path(file).stat().st_size
                results[file] = (size, _digest_before(file, size))
    return results


def lost_results(results: dict[str, tuple[int, str]]) -> list[str]:
    """Return the files that no longer hold what the launch wrote.

    Only the bytes before the recorded size are compared, because a later launch may have appended to the file.
    """
    lost = []
    for file, (size, digest) in results.items():
        try:
            if not reads.is_file(Path(file)) or _digest_before(file, size) != digest:
                lost.append(file)
        except OSError:
            lost.append(file)
    return lost


def _digest_before(file: str, end: int) -> str:
    start = max(0, end - _END_BYTES)
    with Path(file).open("rb") as opened:
        return hashlib.sha256(os.pread(opened.fileno(), end - start, start)).hexdigest()[:16]


def print_again(folder: RunFolder, host_pid: int) -> None:
    """Print the logs of the first node's ranks to each stream that the command has redirected, as with `| tee`.

    `host_pid` is the zrun process that runs the whole command. A stream that still leads where that process's does,
    such as the terminal, feeds no later command, and so gets nothing.
    """
    redirected = {name: stream for stream, name in NAMES.items() if _is_redirected(stream, host_pid)}
    if not redirected:
        return

    for attempt in logs.attempts(folder):
        # A launcher prints only its own node's ranks. `takewhile` abandons any other rank's log at its first line.
        rank_logs = (
            takewhile(_is_of_first_node, _read(folder.rank_log(attempt, rank))) for rank in logs.ranks(folder, attempt)
        )
        for line in heapq.merge(*rank_logs, key=lambda line: str(line.get("ts", ""))):
            stream = redirected.get(str(line.get("stream")))
            # A `partial` line was logged before its end had been printed, as with a progress bar.
            if stream is not None and not line.get("partial"):
                with suppress(OSError), os.fdopen(stream, "wb", closefd=False) as output:  # its reader may have gone
                    output.write(f"{logs.full_text(line)}\n".encode(errors="replace"))


def _is_of_first_node(line: logs.Line) -> bool:
    # Only on the first node do the global and the local rank agree.
    return line.get("rank") == line.get("local_rank")


def _is_redirected(stream: int, host_pid: int) -> bool:
    """Whether this process's stream leads elsewhere than that of the process that runs the command."""
    with suppress(OSError):
        return not os.path.samestat(os.fstat(stream), (procfs.PROC / f"{host_pid}/fd/{stream}").stat())
    return True


def _read(log: Path) -> Iterator[logs.Line]:
    with suppress(OSError), os.fdopen(open_plain(log), "rb") as lines:
        yield from map(logs.parse, lines)
