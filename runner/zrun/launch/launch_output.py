"""The output of a finished launch, which the rest of its command may read although the launch is passed over.

That output is of two kinds. Result files, such as a table of scores, are recorded at the launch's end, and checked
before it is passed over. Printed output is repeated from the logs.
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
from zrun.formats.logs import files as logs
from zrun.launch.streams.layout import NAMES

_END_BYTES: Final = 1 << 16


def describe_results(folder: RunFolder) -> dict[str, tuple[int, str]]:
    """Return the size of each file that the ranks have written, and a digest of its end."""
    results = {}
    for file in _marked_results(folder):
        with suppress(OSError):
            if Path(file).is_file():
                size = Path(file).stat().st_size
                results[file] = (size, _digest_before(file, size))
    return results


def _marked_results(folder: RunFolder) -> list[str]:
    """Return the files that the ranks have marked as their results. The marks of 0.4.0 are empty, and are skipped."""
    marks = folder.result_mark("").parent.glob("result-*")
    return sorted(filter(None, map(procfs.read_or_empty, marks)))


def lost_results(results: dict[str, tuple[int, str]]) -> list[str]:
    """Return the files that no longer hold what the launch wrote. A later launch may have appended to them."""
    lost = []
    for file, (size, digest) in results.items():
        try:
            if not Path(file).is_file() or _digest_before(file, size) != digest:
                lost.append(file)
        except OSError:
            lost.append(file)
    return lost


def _digest_before(file: str, end: int) -> str:
    start = max(0, end - _END_BYTES)
    with Path(file).open("rb") as opened:
        return hashlib.sha256(os.pread(opened.fileno(), end - start, start)).hexdigest()[:16]


def print_again(folder: RunFolder, host_pid: int) -> None:
    """Print the logs of the first node's ranks to each stream that the command has redirected, as with `| tee`."""
    redirected = {name: stream for stream, name in NAMES.items() if _is_redirected(stream, host_pid)}
    if not redirected:
        return

    for attempt in logs.attempts(folder):
        rank_logs = (
            takewhile(_is_of_first_node, _read(folder.rank_log(attempt, rank))) for rank in logs.ranks(folder, attempt)
        )
        for line in heapq.merge(*rank_logs, key=lambda line: str(line.get("ts", ""))):
            stream = redirected.get(str(line.get("stream")))
            if stream is not None and not line.get("partial"):
                with suppress(OSError), os.fdopen(stream, "wb", closefd=False) as output:  # its reader may have gone
                    output.write(f"{logs.full_text(line)}\n".encode(errors="replace"))


def _is_of_first_node(line: logs.Line) -> bool:
    return line.get("rank") == line.get("local_rank")


def _is_redirected(stream: int, host_pid: int) -> bool:
    """Whether this process's stream leads elsewhere than that of the process that runs the command."""
    with suppress(OSError):
        return not os.path.samestat(os.fstat(stream), (procfs.PROC / f"{host_pid}/fd/{stream}").stat())
    return True


def _read(log: Path) -> Iterator[logs.Line]:
    with suppress(OSError), os.fdopen(open_plain(log), "rb") as lines:
        yield from map(logs.parse, lines)
