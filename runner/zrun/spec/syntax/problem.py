"""Collects job file errors and formats them with a location, source excerpt, expected value and suggestion."""

import bisect
import re
from dataclasses import dataclass, field
from typing import Final

MOST: Final = 100
"""Maximum number of errors shown."""
WIDTH: Final = 140
"""Maximum displayed length of a source line."""
LONGEST: Final = 200
"""Maximum displayed length of a message, suggestion or option."""
_BREAK: Final = re.compile(r"\r\n|\r|\n")


@dataclass(frozen=True, slots=True)
class Source:
    """A text that positions point into: a file, or the value of one command-line option."""

    name: str
    """A path, or for example `--set a.b=c`."""
    text: str
    is_file: bool = True

    def place(self, index: int) -> tuple[int, int, str]:
        """Return the 1-based line and column of an offset, and the line's text."""
        line_starts = [0, *(line_break.end() for line_break in _BREAK.finditer(self.text))]
        line_number = bisect.bisect_right(line_starts, index)
        start = line_starts[line_number - 1]
        line = _BREAK.split(self.text[start:], maxsplit=1)[0]
        return line_number, index - start + 1, line


@dataclass(frozen=True, slots=True)
class Span:
    """Characters [start, end) of a source."""

    source: Source
    start: int
    end: int


@dataclass(frozen=True, slots=True)
class Problem:
    span: Span
    message: str
    expected: str = ""
    suggestion: str = ""

    def render(self) -> str:
        """Format the error without a trailing newline, replacing control characters."""
        source = self.span.source
        message = shorten(self.message)
        lines = [f"{shorten(source.name)}: {message}"]
        if source.is_file:
            line_number, column, line = source.place(self.span.start)
            lines = [f"{source.name}:{line_number}:{column}: {message}"]
            if line.strip():
                lines += _excerpt(line_number, column, line, self.span.end - self.span.start)
        if self.expected:
            lines.append(f"    expected: {self.expected}")
        if self.suggestion:
            lines.append(f"    try: {shorten(self.suggestion)}")
        return "\n".join("".join(char if char.isprintable() else "·" for char in line) for line in lines)


def _excerpt(line_number: int, column: int, line: str, length: int) -> list[str]:
    """Return the source line, cut to fit around the column, and a line of carets below the mistake."""
    # If the mistake is near the right edge or beyond it, shift the excerpt so that it is in the middle.
    start = 0 if column <= WIDTH - 20 else column - 1 - WIDTH // 2
    excerpt = line[start : start + WIDTH]
    caret_offset = column - 1 - start
    carets = max(1, min(length, len(excerpt.rstrip()) - caret_offset))
    margin = f"{line_number:>5} | "
    return [margin + excerpt.replace("\t", " "), " " * (len(margin) - 2) + "| " + " " * caret_offset + "^" * carets]


def shorten(text: str, most: int = LONGEST) -> str:
    """Shorten long text in the middle, because the end of a path is its most useful part."""
    return text if len(text) <= most else f"{text[: most - 61]}…{text[-60:]}"


def validate_text(text: str) -> str:
    """Return `text` if it is valid as a file name, argument or environment value. Otherwise raise Wrong."""
    if "\0" in text or any("\ud800" <= char <= "\udfff" for char in text):
        hint = "remove NUL; write a character beyond \\uffff as \\U0001f600, not as a surrogate pair"
        raise Wrong(f"{quoted(text)} contains NUL or surrogate characters", hint)
    return text


def quoted(text: str) -> str:
    """`text` in quotes, cut to a length that fits into a message."""
    return f"'{text if len(text) <= 60 else text[:57] + '...'}'"


@dataclass(slots=True)
class Problems:
    """Collects the errors of one load, in the order found."""

    paths: tuple[str, ...] = ()
    """The dotted names of all fields, for suggestions."""
    found: list[Problem] = field(default_factory=list)
    omitted_count: int = 0
    """The number of errors beyond MOST."""

    def add(self, span: Span, message: str, *, expected: str = "", suggestion: str = "") -> None:
        if self.is_at_display_limit:
            self.omitted_count += 1
        else:
            self.found.append(Problem(span, message, expected, suggestion))

    @property
    def count(self) -> int:
        return len(self.found) + self.omitted_count

    @property
    def is_at_display_limit(self) -> bool:
        """Whether the display limit has been reached, so that validation can stop."""
        return len(self.found) >= MOST

    def rendered(self) -> tuple[str, ...]:
        """Format the errors in file order, followed by errors in options."""
        ordered = sorted(self.found, key=lambda problem: (not problem.span.source.is_file, problem.span.start))
        texts = tuple(problem.render() for problem in ordered)
        return (*texts, f"... and {self.omitted_count} more") if self.omitted_count else texts


class Wrong(Exception):  # noqa: N818 - invalid user input, converted to a Problem
    """Raised by a value parser. The caller converts it to a Problem with a location."""

    def __init__(self, message: str, suggestion: str = "") -> None:
        super().__init__(message)
        self.message = message
        self.suggestion = suggestion
