"""Reads a list of numbers, such as of ranks, as the command line and the HTTP API accept it."""

import re
from typing import Final

from zrun.core.errors import UsageError

_MOST_NUMBERS: Final = 1_000_000


def parse_numbers(text: str, what: str) -> list[int]:
    """`0,2,4-6` -> [0, 2, 4, 5, 6]. Raises UsageError."""
    numbers: list[int] = []
    for part in text.split(","):
        match = re.fullmatch(r"\s*(\d{1,6})(?:-(\d{1,6}))?\s*", part)
        span = range(int(match[1]), int(match[2] or match[1]) + 1) if match else ()
        if not span or len(numbers) + len(span) > _MOST_NUMBERS:  # a reversed range such as 5-1 is empty
            raise UsageError(f"{text[:80]!r} is not a list of {what}s", "for example 0,2 or 0-7")
        numbers.extend(span)
    return numbers
