"""Lists a run's rank logs, and reads them from the end or from the first error without loading whole files.

Each line is a JSON object {ts, job, attempt, node, rank, local_rank, stream, step, batch, level, msg}. It also has
`fields` if the script printed a JSON object. Any other line is returned as plain text.
"""

import json
import math
import os
import re
from collections.abc import Callable, Iterator
from itertools import chain
from pathlib import Path
from typing import Any, Final

from zrun.core.errors import NotFoundError
from zrun.core.host.private_files import open_plain
from zrun.core.run_dir import RunFolder
from zrun.core.storage import reads
from zrun.formats import line_blocks

LEVELS: Final = {"debug": 10, "info": 20, "warning": 30, "error": 40, "critical": 50}
_ATTEMPT: Final = re.compile(r"attempt-(\d+)")
_RANK: Final = re.compile(r"rank-(\d+)\.jsonl")
_SEARCHED: Final = 1 << 22
"""The block size of the search for the first error."""
_COMPACT_ERROR_PATTERNS: Final = (b'"error","msg":', b'"critical","msg":')
"""What marks an error in the JSON that the agent writes. Long patterns are found faster than short ones."""
_SPACED_ERROR_PATTERNS: Final = (b'"level": "error"', b'"level": "critical"')
"""The same for JSON with a space after each colon."""
_INDENTED: Final = re.compile(r"(\[rank\d+\]: )?  ")
"""torch puts the rank in front of each line of a traceback."""
_LONGEST_EXCERPT: Final = 1000
_DEEPEST: Final = 128
"""The most levels of a line's objects and arrays. The API's serializer refuses more than about 250."""

Line = dict[str, Any]
Keep = Callable[[Line], bool]
"""A filter, which returns True for the lines that are wanted."""


def attempts(folder: RunFolder) -> list[int]:
    """Attempts that have logs, oldest first."""
    return _numbers(folder.root / "logs", _ATTEMPT)


def select_attempt(folder: RunFolder, attempt: int | None) -> int:
    """The attempt asked for, or the newest; 0 if there is none. Raises NotFoundError."""
    known = attempts(folder)
    if attempt is None:
        return known[-1] if known else 0
    if attempt not in known:
        raise NotFoundError(f"there are no logs of attempt {attempt}", f"attempts with logs: {known or 'none'}")
    return attempt


def ranks(folder: RunFolder, attempt: int) -> list[int]:
    """Ranks that have a log in this attempt."""
    return _numbers(folder.attempt_logs(attempt), _RANK)


def _numbers(directory: Path, pattern: re.Pattern[str]) -> list[int]:
    """Return the sorted numbers that `pattern` captures from the names in a directory."""
    try:
        names = [] if reads.is_link(directory) else [entry.name for entry in directory.iterdir()]
    except OSError:
        return []
    return sorted(int(match[1]) for name in names if (match := pattern.fullmatch(name)))


def severity(line: Line) -> int:
    """Return the line's level as a number of LEVELS. A missing or unknown level counts as `info`."""
    return LEVELS.get(str(line.get("level")), LEVELS["info"])


def full_text(line: Line) -> str:
    """Return the text to show: the whole object if the script printed JSON, of which `msg` may be only one field."""
    return json.dumps(line["fields"], ensure_ascii=False) if "fields" in line else str(line.get("msg", ""))


def parse(raw: bytes) -> Line:
    """Parse a log line. Anything but a JSON object becomes a line with only `msg`."""
    try:
        value = _decode(raw.decode("utf-8", "surrogatepass"))
        if len(raw) > 2 * _DEEPEST and isinstance(value, dict) and _is_too_deep(value):
            value = _flatten(value)
    except (ValueError, RecursionError):
        value = None
    return value if isinstance(value, dict) else {"msg": raw.decode("utf-8", "replace")}


def _is_too_deep(line: Line) -> bool:
    level: list[Any] = [line]
    for _ in range(_DEEPEST):
        children = chain.from_iterable(item.values() if isinstance(item, dict) else item for item in level)
        level = [child for child in children if isinstance(child, dict | list)]
        if not level:
            return False
    return True


def _flatten(line: Line) -> Line:
    """Return the line with what the script has printed as text in `msg`."""
    flat = {key: value for key, value in line.items() if not isinstance(value, dict | list)}
    return flat | {"msg": json.dumps(line.get("fields", line), ensure_ascii=False)}


def _number(text: str) -> float | str:
    """Leave numbers such as 1e999 as text, because infinity cannot be encoded as JSON again."""
    value = float(text)
    return value if math.isfinite(value) else text


_decode: Final = json.JSONDecoder(parse_float=_number).decode
"""`json.loads` with an option would build a decoder for each line."""


def read_backwards(path: Path, end: int | None = None, most: int | None = None) -> Iterator[bytes]:
    """Yield the complete lines of a file, or of its first `end` bytes, in reverse and without newlines.

    An unterminated last line is still being written and is omitted. At most `most` bytes are read.
    """
    with line_blocks.opened_if_possible(path) as handle:
        if handle is None:
            return  # the log does not exist yet or was just removed
        for _, block in line_blocks.read_backwards(handle, end, most):
            yield from reversed(line_blocks.split(block))


def tail(path: Path, count: int, keep: Keep, *, oldest: str = "", end: int | None = None) -> list[Line]:
    """Return the last `count` lines that `keep` accepts, oldest first.

    Reading stops at a line whose timestamp is before `oldest`. `end` is as in `read_backwards`.
    """
    lines: list[Line] = []
    for raw in read_backwards(path, end):
        if len(lines) >= count:
            break
        line = parse(raw)
        if oldest and _is_before(line, oldest):
            break
        if keep(line):
            lines.append(line)
    lines.reverse()
    return lines


def find_since(path: Path, oldest: str, end: int) -> int:
    """Return the offset at which the lines from the timestamp `oldest` on begin, within the first `end` bytes."""
    with line_blocks.opened_if_possible(path) as handle:
        if handle is None:
            return 0
        for start, block in line_blocks.read_backwards(handle, end):
            # Timestamps never decrease, so a block's first one shows whether it has an older line.
            if str(parse(block[: block.find(b"\n")]).get("ts") or "") >= oldest:
                continue
            offset = start + len(block)
            for raw in reversed(line_blocks.split(block)):
                if _is_before(parse(raw), oldest):
                    return offset
                offset -= len(raw) + 1
    return 0


def _is_before(line: Line, timestamp: str) -> bool:
    """Whether the line is older. One without a timestamp never is."""
    return str(line.get("ts") or timestamp) < timestamp


def from_first_error(path: Path, count: int, keep: Keep = lambda _: True) -> list[Line]:
    """Return `count` unfiltered lines, starting at the first line of level error or above that `keep` accepts.

    Indented lines do not count, because the frames of a traceback would push out its exception.
    """
    try:
        file = os.fdopen(open_plain(path), "rb")
    except OSError:
        return []
    with file:
        for offset in _find_error_offsets(file):
            file.seek(offset)
            first = parse(file.readline())
            if severity(first) < LEVELS["error"] or not keep(first):
                continue
            lines = [first]
            counted = 1
            while counted < count and len(lines) < _LONGEST_EXCERPT and (raw := file.readline()).endswith(b"\n"):
                lines.append(line := parse(raw))
                if not _INDENTED.match(str(line.get("msg", ""))):
                    counted += 1
            return lines
    return []


def _find_error_offsets(file: Any) -> Iterator[int]:
    """Yield the offsets of lines that may be errors. Searching the bytes is much faster than parsing each line."""
    # The first line shows whether this file's JSON has spaces.
    patterns = _SPACED_ERROR_PATTERNS if b'": ' in file.readline() else _COMPACT_ERROR_PATTERNS
    block_offset = 0
    partial_line = b""
    while True:
        # The caller reads from the same file between two yields, so the position must be set each time.
        file.seek(block_offset + len(partial_line))
        block = partial_line + file.read(_SEARCHED)
        if len(block) == len(partial_line):  # the end of the file
            return

        lines_end = block.rfind(b"\n") + 1
        search_from = 0
        while True:
            hits = [block.find(pattern, search_from, lines_end) for pattern in patterns]
            first_hit = min((hit for hit in hits if hit >= 0), default=None)
            if first_hit is None:
                break
            line_start = block.rfind(b"\n", 0, first_hit) + 1
            yield block_offset + line_start
            search_from = block.find(b"\n", first_hit) + 1

        block_offset += lines_end
        partial_line = block[lines_end:]
