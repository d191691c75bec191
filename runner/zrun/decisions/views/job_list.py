"""What the job lists of a coordinator, `zrun dashboard` and `zrun ls` have in common."""

import shlex
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from zrun.core.strings.formatting import truncate
from zrun.core.strings.redact import Redactor
from zrun.core.strings.scrubber import find_secrets, scrub_words
from zrun.core.strings.text import escape_surrogates
from zrun.decisions.views.schema import JobVerdict

MAX_FILTER_LENGTH: Final = 200
_LONGEST_COMMAND: Final = 2000


def format_command(words: Sequence[str]) -> str:
    """Return a command for display, without its credentials."""
    return truncate(str(escape_surrogates(shlex.join(scrub_words(tuple(words[:_LONGEST_COMMAND]))))), _LONGEST_COMMAND)


def first_start(status: JobVerdict) -> str | None:
    """Return when a job was submitted. The registry has only the latest launch."""
    first_attempt_at = status["attempts"][0]["at"] if status["attempts"] else None
    return status["submitted"] or first_attempt_at  # the verdicts of older releases lack `submitted`


def secrets_of(spec: Mapping[str, Any]) -> frozenset[str]:
    """Return the credentials in a job's commands and variables. `spec` is the contents of spec.json."""
    variables = (f"{name}={value}" for name, value in spec.get("env", {}).items())
    words = (*spec.get("run", ()), *spec.get("restart", {}).get("args", ()), spec.get("setup") or "", *variables)
    return find_secrets(tuple(map(str, words)))


def searchable_reason(reason: str, bad_loss: str | None, secrets: frozenset[str]) -> str:
    """Return what the list shows as a job's reason, without credentials, which a viewer could find by filtering."""
    return Redactor(secrets).text(f"{reason} {bad_loss or ''}")


def matches(words: str, texts: Iterable[str]) -> bool:
    """Whether each word of a filter occurs in one of a job's texts, in any case."""
    text = " ".join(texts).casefold()
    return all(word in text for word in words.casefold().split())
