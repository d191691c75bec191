"""Expands `$NAME`, `${NAME}`, `${NAME:-default}` and a leading `~` in the values of a job file."""

import os.path
import re
from collections.abc import Collection, Mapping
from typing import Final

from zrun.core import env
from zrun.spec.syntax.problem import Wrong, quoted

REFERENCE: Final = re.compile(
    r"\$(?:(?P<plain>[A-Za-z_]\w*)|\{(?P<braced>[A-Za-z_]\w*)(?::-(?P<default>[^${}'\"`\\]*))?\})", re.ASCII
)
MAX_VALUE_BYTES: Final = (128 << 10) - 1
"""Linux limits one argument or environment variable to 128 KiB, including its terminator."""
MAX_EXPANDED: Final = 1 << 20


class Variables:
    """The variables that a job file may refer to. Secrets are withheld, because the expanded job is stored."""

    def __init__(self, values: Mapping[str, str], secrets: Collection[str] = ()) -> None:
        self.values = dict(values)
        self._secrets = secrets
        self._expanded_length = 0

    def resolve(self, reference: re.Match[str]) -> str | None:
        """Return the value of a REFERENCE, or None if it has none. Raises Wrong, the error for a user's mistake."""
        name = reference["plain"] or reference["braced"]
        if name in self._secrets or name == env.TOKEN:
            return None
        if env.is_reserved(name) and name not in self.values:
            return None  # a variable such as RANK is set only when a rank starts, so even its default would be wrong

        value = self.values.get(name)
        if not value and reference["default"] is not None:
            value = reference["default"]
        self._expanded_length += len(value or "")
        if self._expanded_length > MAX_EXPANDED:
            raise Wrong("the variables in this job expand to more than 1 MiB")
        return value

    def require(self, reference: re.Match[str]) -> str:
        """Like `resolve`, but raise Wrong if there is no value."""
        if (value := self.resolve(reference)) is not None:
            return value
        name = reference["plain"] or reference["braced"]
        shown = quoted(reference[0])
        if name in self._secrets or env.is_reserved(name):
            why = "it is a secret" if name in self._secrets else "zrun sets it when a rank starts"
            raise Wrong(f"{shown} is not expanded, because {why}", "read it from the environment in the script")
        hint = "set it under env or in your shell; text in single quotes is passed as it is"
        raise Wrong(f"{shown} is not expanded, because {name} is not set", hint)

    def expand(self, text: str) -> str:
        """Expand `text`, leaving references without a value as they are."""

        def substitute(reference: re.Match[str]) -> str:
            value = self.resolve(reference)
            return reference[0] if value is None else value

        home, rest = self.split_home(text)
        return home + REFERENCE.sub(substitute, rest)

    def split_home(self, text: str) -> tuple[str, str]:
        """Return the directory that a leading `~` stands for, or an empty string, and the remaining text."""
        if text != "~" and not text.startswith("~/"):
            return "", text
        return self.values.get("HOME") or os.path.expanduser("~"), text[1:]  # noqa: PTH111 - Path's version can raise


def check_length(text: str) -> str:
    """Return `text` if it fits into one argument or environment variable. Otherwise raise Wrong."""
    if len(text.encode(errors="replace")) > MAX_VALUE_BYTES:
        raise Wrong(f"{quoted(text)} is longer than the 128 KiB that Linux allows", "pass it in a file")
    return text
