"""What the job lists of a coordinator, `zrun dashboard` and `zrun ls` have in common."""

import shlex
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from zrun.core.formatting import truncate
from zrun.core.scrubber import find_secrets, scrub_words
from zrun.core.text import encodable

MAX_FILTER_LENGTH: Final = 200
_LONGEST_COMMAND: Final = 2000


def format_command(words: Sequence[str]) -> str:
    """Return a command for display, without its credentials."""
    return truncate(str(encodable(shlex.join(scrub_words(tuple(words[:_LONGEST_COMMAND]))))), _LONGEST_COMMAND)


def first_start(status: Mapping[str, Any]) -> str | None:
    """The registry has only the latest launch. The verdicts of older releases lack `submitted`."""
    found: str | None = status.get("submitted") or (status.get("attempts") or [{}])[0].get("at")
    return found


def secrets_of(spec: Mapping[str, Any]) -> frozenset[str]:
    """Return the credentials in a job's commands and variables. `spec` is the contents of spec.json."""
    variables = (f"{name}={value}" for name, value in spec.get("env", {}).items())
    words = (*spec.get("run", ()), *spec.get("restart", {}).get("args", ()), spec.get("setup") or "", *variables)
    return find_secrets(tuple(map(str, words)))


def matches(words: str, texts: Iterable[str]) -> bool:
    """Whether each word of a filter occurs in one of a job's texts, in any case."""
    text = " ".join(texts).casefold()
    return all(word in text for word in words.casefold().split())
