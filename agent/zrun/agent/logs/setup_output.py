"""Copies the output of failed setup commands into a rank's log, where `zrun logs` and the dashboard find it."""

import time
from pathlib import Path
from typing import Final

from zrun.agent.launch.torchrun import AttemptPaths
from zrun.agent.logs.encode import LineEncoder
from zrun.agent.logs.parse import LogSource, ParsedLine, parse_line
from zrun.core.host.private_files import append_lines, make_folder
from zrun.core.strings.redact import Redactor
from zrun.formats.logs.process_log import read_tail

_MOST_BYTES: Final = 1 << 18


def log_setup_output(setup_log: Path, paths: AttemptPaths, rank: int, problem: str, redactor: Redactor) -> None:
    """Append `problem` and the end of `setup_log` to the log of `rank`, which has not started. Raises OSError."""
    output = redactor.text(read_tail(setup_log, most=_MOST_BYTES))
    source = setup_log.relative_to(setup_log.parents[1])
    heading = ParsedLine("error", f"[zrun: on {paths.node}, {problem}; {source} has all their output]")
    lines = [heading, *map(parse_line, output.encode().splitlines())]

    encoder = LineEncoder(LogSource(paths.job, paths.attempt, paths.node, rank, 0, "stderr"))
    now = time.time()
    path = paths.folder.rank_log(paths.attempt, rank)
    make_folder(path.parent)
    append_lines(path, b"".join(encoder.encode_line(line, now, None, None) for line in lines))
