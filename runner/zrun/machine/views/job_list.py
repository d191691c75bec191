"""What the job lists of a coordinator and of `zrun dashboard` have in common."""

import shlex
from collections.abc import Iterable, Sequence
from typing import Final

from zrun.core.text import encodable

MAX_FILTER_LENGTH: Final = 200
_LONGEST_COMMAND: Final = 500


def format_command(words: Sequence[str]) -> str:
    text = str(encodable(shlex.join(words[:_LONGEST_COMMAND])))
    return text if len(text) <= _LONGEST_COMMAND else f"{text[: _LONGEST_COMMAND - 1]}…"


def matches(words: str, texts: Iterable[str]) -> bool:
    """Whether each word of a filter occurs in one of a job's texts, in any case."""
    text = " ".join(texts).casefold()
    return all(word in text for word in words.casefold().split())
