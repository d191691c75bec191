"""Removes secret values from the journal, logs, events, incidents and reports.

Secrets are stored in memory only. They are matched verbatim and in JSON, URL and base64 encoding, including inside
longer base64 strings. Other encodings are not detected.
"""

import base64
import json
import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote, quote_plus

from zrun.core.host.private_files import write_text
from zrun.core.strings.text import map_leaves

SHORTEST: Final = 4
"""A shorter value is left alone: replacing it everywhere would garble more than it hides."""
LONG_LINE: Final = 8
"""Logs are redacted by line, so each line of this length or more in a multi-line secret is also a secret."""
MASK: Final = "[secret]"
_ELLIPSIS: Final = re.compile(r"(\.\.\.|…)")
_SECRET_NAME: Final = re.compile(
    r"(?:^|[-_.])(?:token|secret|passw(?:or)?d|pass|passphrase|credentials?|auth|webhook|key|apikey)$|secret|password",
    re.IGNORECASE,
)
_ORDINARY_NAME: Final = re.compile(
    r"(?:^|[-_.])(?:(?:[be]os|eot|pad|unk|sep|cls|mask|stop)[-_]token"
    r"|(?:input|output|label|target|text|prompt|response)[-_]key)$",
    re.IGNORECASE,
)
"""A tokenizer's special tokens, and the columns of a dataset."""


def looks_secret(name: str) -> bool:
    """Whether a variable or option of this name usually holds a credential, as HF_TOKEN and --api-key do."""
    return bool(_SECRET_NAME.search(name)) and not _ORDINARY_NAME.search(name)


def _spellings_of(value: str) -> Iterator[str]:
    """Yield the spellings under which a secret may appear in a text. `[1:-1]` removes the enclosing quotes."""
    yield value
    yield json.dumps(value)[1:-1]
    yield from (repr(value)[1:-1], json.dumps(repr(value)[1:-1])[1:-1])  # as an f-string's !r shows it
    yield json.dumps(value, ensure_ascii=False)[1:-1]
    in_quotes = value.replace("'", "'\"'\"'")  # as shlex writes a command line
    yield from (in_quotes, json.dumps(in_quotes)[1:-1])

    raw = _raw(value)
    for shown in (raw.decode("utf-8", "backslashreplace"), raw.decode("utf-8", "replace")):  # invalid UTF-8
        yield from (shown, json.dumps(shown)[1:-1])
    for text in (quote(raw), quote(raw, safe=b""), quote_plus(raw)):
        yield text
        yield _lower_escapes(text)

    for offset in range(3):  # each base64 alignment within a longer string, as in user:password
        text = base64.b64encode(b"\0" * offset + raw).decode()
        # A base64 character encodes 6 bits. Keep only those characters whose bits all belong to the secret.
        # With offset 1, a secret of 6 bytes has the bits 8 to 55, which fill the characters 2 to 8.
        begin = -(-8 * offset // 6)
        end = 8 * (offset + len(raw)) // 6
        yield from (text[begin:end], text[begin:end].translate(_URL_SAFE))


def _raw(value: str) -> bytes:
    """Return the value's bytes as in the environment, tolerating any lone surrogate."""
    try:
        return value.encode("utf-8", "surrogateescape")
    except UnicodeEncodeError:
        return value.encode("utf-8", "surrogatepass")


_URL_SAFE: Final = str.maketrans("+/", "-_")


def _lower_escapes(text: str) -> str:
    """Turn `%2F` into `%2f`, as some URL encoders write it."""
    first, *rest = text.split("%")
    return first + "".join(f"%{piece[:2].lower()}{piece[2:]}" for piece in rest)


class Redactor:
    """Replaces secrets with MASK.

    `add_secrets` computes all spellings, or *forms*, of each secret. They are replaced longest first, so that a secret
    which contains another one is hidden as a whole.
    """

    def __init__(self, values: Iterable[str] = ()) -> None:
        self._values: set[str] = set()
        self.add_secrets(values)

    def add_secrets(self, values: Iterable[str]) -> None:
        """Add secrets to this redactor in place."""
        self._values |= {value for value in values if len(value) >= SHORTEST}
        forms: set[str] = set()
        for value in self._values:
            lines = value.splitlines()
            parts = {value, value.replace("$$", "$")}  # torchrun expands its ranks' arguments as templates
            if len(lines) > 1:
                parts.update(line for line in lines if len(line) >= LONG_LINE)
            for part in parts:
                forms |= {form for form in _spellings_of(part) if len(form) >= SHORTEST}
        self.forms = sorted(forms, key=len, reverse=True)
        self.active = bool(forms)
        """Whether there are any secrets."""

    def with_secrets(self, values: Iterable[str]) -> "Redactor":
        """Return a new redactor with these additional secrets."""
        return Redactor({*self._values, *values})

    def finds_secret_in(self, text: str) -> bool:
        """Whether `text` contains a secret."""
        return any(form in text for form in self.forms)

    def text(self, text: str) -> str:
        for form in self.forms:
            if form in text:
                text = text.replace(form, MASK)
        return text

    def redact_truncated(self, text: str) -> str:
        """Redact truncated text, including the start of a secret at its end."""
        text = self.text(text)
        for form in self.forms:
            # Try each prefix of the secret, the longest first.
            for size in range(min(len(form) - 1, len(text)), SHORTEST - 1, -1):
                if text.endswith(form[:size]):
                    return text[:-size] + MASK
        return text

    def redact_around_ellipses(self, text: str) -> str:
        """Redact a message that quotes parts of longer texts, so that a secret may begin or end at an ellipsis."""
        # The ellipses are pieces too, so joining the pieces restores them.
        pieces = _ELLIPSIS.split(self.text(text))
        return "".join(self._without_end_of_secret(self.redact_truncated(piece)) for piece in pieces)

    def _without_end_of_secret(self, text: str) -> str:
        """Mask the beginning of `text` if it is the end of a secret."""
        for form in self.forms:
            for size in range(min(len(form) - 1, len(text)), SHORTEST - 1, -1):
                if text.startswith(form[-size:]):
                    return MASK + text[size:]
        return text

    def value(self, value: Any) -> Any:
        """A copy with every string inside (keys too) redacted; the same object if there is nothing to hide."""
        return map_leaves(value, str, self.text, keys=True) if self.forms else value

    def file(self, path: Path) -> None:
        """Redact a small text file in place, if it exists. It must have no other writers. Raises OSError."""
        if not self.forms or not path.exists():
            return
        text = path.read_text("utf-8", "backslashreplace")
        clean = self.text(text)
        if clean != text:
            write_text(path, clean)
