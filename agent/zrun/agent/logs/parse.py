"""Parses the level and message of a rank's output lines.

Plain text gets its level from keywords, singly or in bulk, and defaults to `info`. A JSON line uses its level and
message fields, and the whole object is kept beside them.

`parse_line`, at the end, handles one line of either kind. `levels_of` handles many plain lines at once:

    [ERROR] no such file       error     WARN, WARNING, ERROR, CRITICAL and FATAL count as whole words
    a.py:3: UserWarning: old   warning   "Warning: " counts anywhere
    [rank1]: KeyError: 'a'     error     an exception counts at the start of a line
    caught KeyError: 'a'       info
"""

import json
import math
import re
from dataclasses import dataclass
from typing import Any, Final

import msgspec

from zrun.core.strings.text import escape_surrogates

_LEVELS: Final = {
    "debug": "debug",
    "trace": "debug",
    "info": "info",
    "success": "info",
    "notice": "info",
    "warn": "warning",
    "warning": "warning",
    "error": "error",
    "err": "error",
    "exception": "error",
    "critical": "critical",
    "fatal": "critical",
    "panic": "critical",
    "emergency": "critical",
    "alert": "critical",
}
_NUMBERED: Final = {50: "critical", 40: "error", 30: "warning", 20: "info", 10: "debug"}
"""Numeric levels as in Python's logging, highest first."""


class JsonFields(msgspec.Struct, gc=False):
    """The level and message fields of common logging libraries; loguru nests both in `record`."""

    level: Any = None
    event: Any = None
    levelname: Any = None
    message: Any = None
    msg: Any = None
    severity: Any = None
    log_level: Any = None
    lvl: Any = None
    levelno: Any = None
    record: Any = None

    def named_level(self) -> str:
        """Return the level that the script gave by name or number, or an empty string."""
        for value in (self.level, self.levelname, self.severity, self.log_level, self.lvl, self.levelno):
            if isinstance(value, str) and value.lower() in _LEVELS:
                return _LEVELS[value.lower()]
            if isinstance(value, int | float) and not isinstance(value, bool) and value >= 10:
                return next(level for least, level in _NUMBERED.items() if value >= least)
        inner = self.record.get("level") if isinstance(self.record, dict) else None
        return _LEVELS.get(str(inner.get("name")).lower(), "") if isinstance(inner, dict) else ""

    def text(self) -> str:
        """Return the first non-empty message field, or an empty string."""
        inner = self.record.get("message") if isinstance(self.record, dict) else None
        return next(
            (value for value in (self.msg, self.message, self.event, inner) if value and type(value) is str), ""
        )


_DECODER: Final = msgspec.json.Decoder(JsonFields)


def _parse_json(text: str) -> tuple[JsonFields, str] | None:
    """Return the parsed fields and the object as strict JSON, or None. NaN and lone surrogates become text."""
    try:
        return _DECODER.decode(text), text
    except (ValueError, RecursionError):
        pass
    # msgspec takes only strict JSON, so Python's more lenient parser gets the second try.
    try:
        value = json.loads(text, parse_constant=str, parse_float=_number)
        if isinstance(value, dict):
            clean = json.dumps(escape_surrogates(value), ensure_ascii=False)
            return _DECODER.decode(clean), clean
    except (ValueError, RecursionError):
        pass
    return None


def _number(text: str) -> float | str:
    value = float(text)
    return value if math.isfinite(value) else text


# --- the levels of plain text

ALERT_LEVELS: Final = frozenset({"warning", "error", "critical"})
_WORDS: Final = {
    "WARN": (" WARNING ", " WARN "),
    "ERROR": (" ERROR ",),
    "CRITICAL": (" CRITICAL ",),
    "FATAL": (" FATAL ",),
}
"""Keywords that must be whole words, with their space-delimited forms."""
_EXCEPTION_START: Final = re.compile(
    r"(\[rank\d+\]: *)?(Fatal Python error|Traceback \(most recent call last\)|[\w.]*Error: )", re.ASCII
)
_TRACEBACK: Final = "Traceback (most recent call last)"
_KEYWORDS: Final = (
    (b"W", b"WARN", "warning"),
    (b"W", b"Warning: ", "warning"),
    (b"E", b"ERROR", "error"),
    (b"E", b"Error: ", "error"),
    (b"T", b"Traceback (most recent call last)", "error"),
    (b"C", b"CRITICAL", "critical"),
    (b"FA", b"FATAL", "critical"),
    (b"FP", b"Fatal Python error", "critical"),
)
"""(prefilter, keyword, level), lowest level first, so that the highest level in a line wins.

The prefilter is one or two of the keyword's capital letters. One letter is found 8 times faster than two.
"""
_CAPITALS: Final = frozenset(b"ABCDEFGHIJKLMNOPQRSTUVWXYZ")
_NON_CAPITALS: Final = bytes(byte for byte in range(256) if byte not in _CAPITALS)
_PUNCTUATION_TO_SPACES: Final = bytes(byte if re.match(rb"[\w\n]", bytes([byte])) else 32 for byte in range(256))
"""A translation table that turns every byte but word characters and newlines into a space."""
_SEARCH_LIMIT: Final = 4096
"""How many characters of a line are searched for keywords. A very long line is data."""


def level_of(text: str) -> str:
    """Return the level of one message, which may contain newlines."""
    if "\r" in text:
        text = _visible_text(text.replace("\r\n", "\n"))
    text = text[:_SEARCH_LIMIT].replace("\n", " ") + "\n"
    levels = levels_of(text)
    return levels if isinstance(levels, str) else levels[0]


def levels_of(text: str) -> str | list[str]:
    """Return one level for all lines of `text`, or one per line. `text` ends with a newline."""
    data = text.encode()
    # Most output has no keyword. Its capital letters alone are a much shorter text in which to rule one out.
    capitals = data.translate(None, _NON_CAPITALS)
    keywords = [
        (keyword.decode(), level)
        for prefilter, keyword, level in _KEYWORDS
        if prefilter in capitals and keyword in data
    ]
    if not keywords:
        return "info"

    lines = text[:-1].split("\n")
    if "\r" in text:
        lines = [_visible_text(line) for line in lines]
    if _has_a_long_line(data):
        lines = [line[:_SEARCH_LIMIT] for line in lines]

    levels = ["info"] * len(lines)
    for keyword, level in keywords:
        matches = _match_keyword(keyword, lines)
        if all(matches):
            levels = [level] * len(lines)
        else:
            levels = [level if is_match else before for before, is_match in zip(levels, matches, strict=True)]
    return levels[0] if levels.count(levels[0]) == len(levels) else levels


def _visible_text(line: str) -> str:
    """Return the text after the last carriage return, skipping overwritten progress bar updates."""
    return line.rstrip("\r").rpartition("\r")[2]


def _match_keyword(keyword: str, lines: list[str]) -> list[bool]:
    """Return for each line whether the keyword counts in it, by the rules at the top of this file."""
    if keyword == "Warning: ":
        return [keyword in line for line in lines]
    # The keywords of an exception, such as "Error: ", count only at the start of a line.
    if keyword not in _WORDS:
        return [keyword in line and _begins_exception(keyword, line) for line in lines]

    usual_form, *other_forms = _WORDS[keyword]
    matches = [usual_form in line for line in lines]  # as most loggers write it
    if all(matches):
        return matches

    # Turn punctuation into spaces and pad each line, so that "[ERROR]" matches too. One pass serves all lines.
    padded_text = " \n ".join(["", *lines, ""])
    spaced_text = padded_text.encode().translate(_PUNCTUATION_TO_SPACES).decode("ascii")
    spaced_lines = spaced_text.split("\n")[1:-1]  # without the two empty lines that were added for the padding
    matches = [usual_form in line for line in spaced_lines]
    for other_form in other_forms:
        matches = [is_match or other_form in line for is_match, line in zip(matches, spaced_lines, strict=True)]
    return matches


def _begins_exception(keyword: str, line: str) -> bool:
    beginning = _EXCEPTION_START.match(line)
    if beginning is not None and beginning[2].endswith(keyword):
        return True
    # An unfinished progress bar may precede the traceback on the same line.
    return keyword == _TRACEBACK and line.endswith(f"{keyword}:")


def _has_a_long_line(data: bytes) -> bool:
    """Whether a line may exceed the search limit. There are no false negatives."""
    # Such a line covers at least one whole window of half the limit, which then has no newline.
    half = _SEARCH_LIMIT // 2
    return any(data.find(b"\n", at, at + half) < 0 for at in range(0, len(data) - half, half))


@dataclass(frozen=True, slots=True)
class LogSource:
    """Identifies the stream that a line came from."""

    job: str
    attempt: int
    node: str
    rank: int
    local_rank: int
    stream: str


@dataclass(slots=True)
class ParsedLine:
    """A parsed line."""

    level: str
    msg: str
    fields: str | None = None
    """The original JSON object, if the script printed one."""
    partial: bool = False
    """A state of a progress bar, which the next line replaces on a terminal."""


def parse_line(raw: bytes) -> ParsedLine:
    r"""Parse a line given without its newline. Invalid UTF-8 bytes become \xNN."""
    text = raw.decode("utf-8", "backslashreplace")
    if text.startswith("{") and text.endswith("}"):
        json_line = _parse_json(text)
        if json_line is not None:
            record, json_text = json_line
            message = record.text() or text
            return ParsedLine(record.named_level() or level_of(message), message, json_text)
    return ParsedLine(level_of(text), text)
