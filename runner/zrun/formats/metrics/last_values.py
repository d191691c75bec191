"""Finds the last value of a metric by reading a run's files from their ends."""

import json
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

from zrun.formats import line_blocks
from zrun.formats.metrics.records import Record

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
    with line_blocks.opened(path) as handle:
        for _, block in line_blocks.read_backwards(handle):
            # Parsing every line would take minutes for a long run that lacks the metric.
            lines = [line for line in line_blocks.split(block) if key in line] if key in block else []
            records = [record for record in map(Record.parse, lines) if record is not None and name in record.values]
            yield from records
            if records or compared_blocks:
                compared_blocks += 1
            if compared_blocks == _COMPARED_BLOCKS:
                return
