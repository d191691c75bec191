"""Removes credentials from text that others may read: a bug report, a notification, a list of jobs or the dashboard.

zrun does not store a job's declared secrets, but a script may print others. So this also hides whatever a variable or
option with a telling name holds, wherever that value appears, and strings in the well-known formats of access tokens.
"""

import json
import re
from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache
from typing import Final

from zrun.core.strings import credentials
from zrun.core.strings.redact import MASK, Redactor, looks_secret

_MIN_SECRET_LENGTH: Final = 8
"""A shorter value is hidden only beside its name: `USE_AUTH=true` must not erase every `true`."""
_VALUE: Final = r"""(?P<value>[^\s"'\\,;&]+)"""
_NAMED: Final = (
    re.compile(rf"""(?<![\w.-])(?P<name>[\w.-]{{1,80}})=(?:\\?["'])?{_VALUE}"""),
    re.compile(r"""(?<![\w.-])(?P<name>[\w.-]{1,80})\\?["']: \\?["'](?P<value>[^"'\\\n]+)"""),
    re.compile(rf"""(?<![\w.-])(?P<name>[\w.-]{{1,80}}): ['"]?{_VALUE}"""),
    re.compile(rf"""(?<![\w-])(?P<name>--[\w.-]{{1,80}})(?:",\s*"| +['"]?)(?!-){_VALUE}"""),
)
"""The ways to give a value a name, in this order: `name=value`, `"name": "value"`, `name: value`, `--name value`."""
_FORMATS: Final = re.compile(
    r"\b(?:hf_[A-Za-z0-9]{30,}|sk-[\w-]{20,}|gh[pousr]_\w{30,}|github_pat_\w{30,}|xox[a-z]-[\w-]{10,}"
    r"|A[KS]IA[A-Z0-9]{16}|eyJ[\w-]{10,}\.[\w-]{10,}\.[\w-]+)"
    r"|(?<=Bearer )[\w.~+/=-]+|(?<=://)[^\s/@\"'\\]+(?=@)|(?<=hooks\.slack\.com/)[\w/]+|(?<=Signature=)[\w%]+"
)
"""Tokens of Hugging Face, OpenAI, GitHub, Slack and AWS, JSON web tokens, and credentials in headers and URLs."""


class Scrubber:
    """Hides known and suspected credentials.

    Pass everything to `learn_variables` and `learn_text` before calling `scrub`. If one text has `API_KEY=abcd1234`,
    that value is then hidden in all of them, also where it appears without its name.
    """

    def __init__(self, secrets: Iterable[str]) -> None:
        self._redactor = Redactor(secrets)

    def learn_variables(self, variables: Mapping[str, str]) -> None:
        self.learn_values(value for name, value in variables.items() if looks_secret(name))

    def learn_text(self, text: str) -> None:
        self.learn_values(_named_values(text))

    def scrub(self, text: str) -> str:
        text = _FORMATS.sub(MASK, self._redactor.text(text))
        for pattern in _NAMED:
            text = pattern.sub(_hide_value, text)
        return text

    def scrub_shortened(self, text: str) -> str:
        """Like `scrub`, for a text in which an ellipsis may stand for the start or the end of a secret."""
        has_ellipsis = "…" in text or "..." in text
        return self.scrub(self._redactor.redact_around_ellipses(text) if has_ellipsis else text)

    def learn_values(self, values: Iterable[str]) -> None:
        self._redactor.add_secrets([value for value in values if len(value) >= _MIN_SECRET_LENGTH and value != MASK])


@lru_cache(1024)
def find_secrets(words: tuple[str, ...]) -> frozenset[str]:
    """Return the credentials in a command that are long enough to be hidden wherever they appear."""
    text = json.dumps(words, ensure_ascii=False)
    candidates = [*_named_values(text), *_FORMATS.findall(text)]
    return frozenset(candidate for candidate in candidates if len(candidate) >= _MIN_SECRET_LENGTH)


@lru_cache(1024)
def scrub_words(words: tuple[str, ...]) -> tuple[str, ...]:
    """Return a command without its credentials."""
    scrub = Scrubber(find_secrets(words)).scrub
    clean_words = []
    previous = ""
    for word in credentials.mask_words(words):
        follows_secret_option = re.fullmatch(r"--[\w.-]+", previous) and looks_secret(previous)
        if follows_secret_option and not word.startswith("-"):
            clean_words.append(MASK)
        else:
            clean_words.append(scrub(word))
        previous = word
    return tuple(clean_words)


def _named_values(text: str) -> Iterator[str]:
    for pattern in _NAMED:
        for match in pattern.finditer(text):
            if looks_secret(match["name"]):
                yield match["value"]


def _hide_value(match: re.Match[str]) -> str:
    return match[0].removesuffix(match["value"]) + MASK if looks_secret(match["name"]) else match[0]
