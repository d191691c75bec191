"""Replaces the values that are surely credentials with references, although the job has not declared them.

Such a value has a known format, is the password in a URL, or belongs to an option or a variable for a password, an API
key or the Hub's token. Its reference has a label and a digest, as in `(secret:ZRUN_CREDENTIAL_HUB_TOKEN_5F1C09AB)`.

A value is replaced only where it was recognized, so resolving the references gives back the same text. scrubber.py
guesses more widely, since it only changes what is shown.
"""

import hashlib
import re
from collections.abc import Iterable, Mapping
from typing import Final

from zrun.core.strings.redact import MASK, SHORTEST
from zrun.core.strings.secret_references import has_reference, reference_to

PREFIX: Final = "ZRUN_CREDENTIAL_"
REFERENCE: Final = re.compile(rf"\(secret:({PREFIX}\w+)\)")

_NAME: Final = re.compile(
    r"(?!-*(?:no|use|ask|prompt|require|skip|with|without)[-_])"  # these begin the names of flags
    r"(?:[\w.+-]*(?:password|passwd|api[-_]?key|secret[-_]access[-_]key)|(?:[\w.+-]*[-_.])?(?:hub|hf)[-_]token)",
    re.IGNORECASE,
)
_ORDINARY_VALUE: Final = re.compile(
    r"true|false|none|null|empty|(?:[-/$]|\.{1,2}/|~/).*|.*\.(?:py|sh|txt|json|ya?ml)", re.IGNORECASE | re.DOTALL
)
"""A keyword, another option, a variable, or a file that holds the credential."""
_NAMED: Final = re.compile(
    r"""(?<![\w.+-])(?=(?P<name>[\w.+-]{1,80}(?==)|--[\w.-]{1,80}(?= ))[= ]["']?(?P<value>[^\s"';&|]+))"""
)
"""`name=value` or `--name value`. It only looks ahead, so that a value may hold another pair."""
_URL_PASSWORD: Final = re.compile(r"""://[^\s/:@"']*:(?P<value>[^\s/@"']+)@(?!sha256:)""")
_KNOWN_FORMAT: Final = re.compile(
    r"(?<![\w-])(?P<value>hf_[A-Za-z0-9]{30,}|sk-(?=[\w-]*[A-Za-z0-9]{20})[\w-]+|gh[pousr]_[A-Za-z0-9]{30,}"
    r"|github_pat_\w{30,}|xox[a-z]-\d[\w-]{10,}|eyJ[\w-]{10,}\.[\w-]{10,}\.[\w-]+)"
)
"""Tokens of Hugging Face, OpenAI, GitHub and Slack, and JSON web tokens."""


def hide_in_text(text: str, values: dict[str, str], name: str = "") -> str:
    """Return `text` with references, which it adds to `values`. `name` is the option or variable that has it."""
    if _is_named_credential(name, text):
        return _refer(name, text, values)

    named = (match for match in _NAMED.finditer(text) if _is_named_credential(match["name"], match["value"]))
    in_urls = (match for match in _URL_PASSWORD.finditer(text) if not match["value"].startswith(("$", "{")))
    places = [
        *((match.span("value"), match["name"]) for match in named),
        *((match.span("value"), "url_password") for match in in_urls if not has_reference(match["value"])),
        *((match.span("value"), name or "token") for match in _KNOWN_FORMAT.finditer(text)),
    ]
    pieces = []
    position = 0
    for (start, end), label in sorted(places, key=lambda place: place[0][0]):
        if start >= position:
            pieces += [text[position:start], _refer(label, text[start:end], values)]
            position = end
    return "".join([*pieces, text[position:]])


def hide_in_words(words: Iterable[str], values: dict[str, str]) -> list[str]:
    """Like `hide_in_text`, for a command line."""
    hidden = []
    previous_option = ""
    for word in words:
        option, equals, value = word.partition("=")
        is_option = re.fullmatch(r"--?[\w.-]+", option) is not None
        if is_option and equals:
            hidden.append(f"{option}={hide_in_text(value, values, option)}")
        else:
            hidden.append(hide_in_text(word, values, previous_option))
        previous_option = word if is_option and not equals else ""
    return hidden


def mask_words(words: Iterable[str]) -> list[str]:
    """Return a command line for a message."""
    return [REFERENCE.sub(MASK, word) for word in hide_in_words(words, {})]


def hide_in_variables(variables: Mapping[str, str], values: dict[str, str]) -> dict[str, str]:
    return {name: hide_in_text(value, values, name) for name, value in variables.items()}


def reveal(text: str, values: Mapping[str, str]) -> str:
    """Resolve the references to credentials that `values` has. Those to declared secrets stay."""
    return REFERENCE.sub(lambda match: values.get(match[1], match[0]), text)


def label_of(name: str) -> str:
    """Return `HUB_TOKEN` for `ZRUN_CREDENTIAL_HUB_TOKEN_5F1C09AB`."""
    return name.removeprefix(PREFIX).rpartition("_")[0]


def _is_named_credential(name: str, value: str) -> bool:
    is_value = len(value) >= SHORTEST and not _ORDINARY_VALUE.fullmatch(value) and not has_reference(value)
    return is_value and _NAME.fullmatch(name) is not None


def _refer(label: str, value: str, values: dict[str, str]) -> str:
    digest = hashlib.sha256(value.encode("utf-8", "backslashreplace")).hexdigest()[:8]
    name = PREFIX + "_".join([*re.findall("[A-Za-z0-9]+", label), digest]).upper()
    values[name] = value
    return reference_to(name)
