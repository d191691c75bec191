"""Finds the last value of a metric by reading a run's files from their ends."""

import json
import os
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

from zrun.core.host.private_files import open_plain
from zrun.formats.metrics.records import Record

_BLOCK: Final = 1 << 16
_COMPARED_BLOCKS: Final = 3
"""The ranks' reports reach a file in turns of up to a block, so the last line need not be of the lowest rank."""


def find_last_record(files: Iterable[Path], name: str) -> Record | None:
    """Return the last report of a metric: in the newest attempt that has it, by the lowest rank. Raises OSError."""
    records = (record for path in files for record in _read_newest(path, name))
    return max(records, key=lambda record: (record.attempt, -record.rank, record.at, record.n), default=None)


def _read_newest(path: Path, name: str) -> Iterator[Record]:
    """Yield a node's last report of the metric, and those shortly before it."""
    key = json.dumps(name).encode() + b":"
    compared_blocks = 0
    for block in _read_blocks_backwards(path):
        # Parsing every line would take minutes for a long run that lacks the metric.
        lines = [line for line in block.splitlines() if key in line] if key in block else []
        records = [record for record in map(Record.parse, lines) if record is not None and name in record.values]
        yield from records
        if records or compared_blocks:
            compared_blocks += 1
        if compared_blocks == _COMPARED_BLOCKS:
            return


def _read_blocks_backwards(path: Path) -> Iterator[bytes]:
    """Yield a file in blocks of whole lines, the last block first."""
    with os.fdopen(open_plain(path), "rb") as file:
        end = file.seek(0, os.SEEK_END)
        cut_line = b""
        while end:
            start = file.seek(max(0, end - _BLOCK))
            block = file.read(end - start) + cut_line
            if start:
                cut_line, _, block = block.partition(b"\n")
            yield block
            end = start
