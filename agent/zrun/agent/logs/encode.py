"""Encodes a rank's output as JSON lines, line by line or, for plain text, a chunk in a few C-level passes.

The bulk path rejects chunks with a secret or a JSON line, and the caller falls back to single lines.
Both paths give the same result. Below, `head` is the prefix of a JSON line up to its level, and a chunk ends with a
newline and contains no SEPARATOR.

The bulk path escapes a whole chunk as one JSON string, and then cuts it into lines. With | for SEPARATOR, the string
"one|two" becomes:

    {"ts":...,"level":"info","msg":"one"}
    {"ts":...,"level":"info","msg":"two"}
"""

import json
import re
from dataclasses import dataclass
from typing import Final

import msgspec

from zrun.agent.logs.parse import LogSource, ParsedLine, levels_of
from zrun.core.strings.formatting import format_timestamp
from zrun.core.strings.redact import Redactor

SEPARATOR: Final = "\x7f"
"""Replaces newlines while a chunk is escaped, because JSON leaves this character unchanged."""
_JSON_LINE: Final = re.compile(rb"\n\{(?!')")
"""The start of a line that may be a JSON object. `{'` starts the repr of a dict."""


@dataclass(frozen=True, slots=True)
class EncodedChunk:
    """The result of encoding a chunk of lines."""

    lines: bytes
    text: str
    """The messages, each with its newline."""
    levels: str | list[str]
    """One level for all lines, or one per line."""


def _encode_text(text: str, head: str) -> EncodedChunk:
    """Encode plain text lines."""
    levels = levels_of(text)
    escaped_chunk = msgspec.json.encode(text[:-1].replace("\n", SEPARATOR))
    if isinstance(levels, list):
        escaped_lines = escaped_chunk.decode()[1:-1].split(SEPARATOR)  # without the quotes around the whole
        lines = [f'{head}{level}","msg":"{line}"}}\n' for level, line in zip(levels, escaped_lines, strict=True)]
        return EncodedChunk("".join(lines).encode(), text, levels)

    # All lines have one level, so each separator can become the end of one JSON line and the start of the next.
    line_start = f'{head}{levels}","msg":'.encode()
    body = escaped_chunk.replace(SEPARATOR.encode(), b'"}\n%b"' % line_start)
    return EncodedChunk(b"".join((line_start, body, b"}\n")), text, levels)


class LineEncoder:
    """Encodes one output stream of one rank."""

    def __init__(self, place: LogSource) -> None:
        source_fields = {
            "job": place.job,
            "attempt": place.attempt,
            "node": place.node,
            "rank": place.rank,
            "local_rank": place.local_rank,
            "stream": place.stream,
        }
        self._source_fields = msgspec.json.encode(source_fields).decode()[1:-1]
        """These fields as JSON, without the braces."""
        self._head = ""
        self._head_built_for: tuple[float, int | None, str | None] = (-1.0, None, None)
        """The time, step and batch."""

    def encode_chunk(
        self, data: bytes, at: float, step: int | None, batch: str | None, redactor: Redactor
    ) -> EncodedChunk | None:
        """Encode complete lines of one step in bulk. Return None if they must be handled one by one."""
        # A SEPARATOR in the text would be taken for a newline, and a JSON line must be parsed for its fields.
        if SEPARATOR.encode() in data or (b"{" in data and _JSON_LINE.search(b"\n" + data)):
            return None
        # A line may end with several carriage returns. The test for a single byte is only a fast way to rule them out.
        while b"\r" in data and b"\r\n" in data:
            data = data.replace(b"\r\n", b"\n")
        text = data.decode("utf-8", "backslashreplace")
        if redactor.active and redactor.finds_secret_in(text):
            return None
        return _encode_text(text, self._head_for(at, step, batch))

    def encode_line(self, parsed: ParsedLine, at: float, step: int | None, batch: str | None) -> bytes:
        """Encode one line, including its newline. Lone surrogates must already be escaped."""
        fields = "" if parsed.fields is None else f',"fields":{parsed.fields}'
        fields += ',"partial":true' if parsed.partial else ""
        message = msgspec.json.encode(parsed.msg).decode()
        return f'{self._head_for(at, step, batch)}{parsed.level}","msg":{message}{fields}}}\n'.encode()

    def _head_for(self, at: float, step: int | None, batch: str | None) -> str:
        """Return the prefix of a line up to its level."""
        if self._head_built_for != (at, step, batch):
            self._head_built_for = (at, step, batch)
            ts = format_timestamp(at)
            self._head = (
                f'{{"ts":"{ts}",{self._source_fields},"step":{json.dumps(step)},"batch":{json.dumps(batch)},"level":"'
            )
        return self._head
