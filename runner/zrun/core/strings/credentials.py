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
from zrun.core.strings.secret_references import CREDENTIAL_PREFIX, has_reference, reference_to

PREFIX: Final = CREDENTIAL_PREFIX
REFERENCE: Final = re.compile(rf"\(secret:({PREFIX}\w+)\)")

_NAME: Final = re.compile(
    r"(?!-*(?:no|use|ask|prompt|require|skip|with|without)[-_])"  # these begin the names of flags
    r"(?:[\w.+-]*(?:password|passwd|api[-_]?key|secret[-_]?(?:access[-_]?)?key|wandb[-_.]key)"
    r"|(?:[\w.+-]*[-_.])?(?:hub|hf)[-_]token)",
    re.IGNORECASE,
)
_VARIABLE: Final = re.compile(r"\$(?:[{(].*|(?:[A-Z_][A-Z0-9_]*|[a-z_][a-z0-9_]*|\d)(?:[/$].*)?)", re.DOTALL)
"""`${...}`, `$(...)`, or `$NAME` with a name in one case. `$ecr3T!` is none."""
_ORDINARY_VALUE: Final = re.compile(
    rf"(?i:true|false|none|null|empty|.*\.(?:py|sh|txt|json|ya?ml))|{_VARIABLE.pattern}|(?:\.\.?|~)/.*"
    r"|(?!(?=.*[A-Z])[A-Za-z0-9/+]{40}\Z)/[a-z][a-z0-9_.-]*/.*",  # a key of AWS has 40 characters of base64
    re.DOTALL,
)
"""A keyword, a variable, or a file that holds the credential. An absolute path begins with a folder in lower case."""
_ASSIGNMENT: Final = re.compile(r"""(?P<name>[\w.+-]+)=(?P<quote>["']?)(?P<value>.+)(?P=quote)""", re.DOTALL)
"""A whole argument. No shell reads it any more, so nothing in it ends the value."""
_NAME_IN_TEXT: Final = r"(?P<name>[\w.+-]{1,80}(?==)|--[\w.-]{1,80}(?= [^-]))[= ]"
_QUOTED_VALUE: Final = r"""(?P<quote>\\?["'])(?P<value>(?:\\.|[^\\\n])*?)(?P=quote)"""
_NAMED: Final = tuple(
    re.compile(rf"(?<![\w.+-])(?={pair})")
    for pair in (
        rf"""{_NAME_IN_TEXT}["']?(?P<value>[^\s"';&|]+)""",  # name=value, --name value
        rf"{_NAME_IN_TEXT}{_QUOTED_VALUE}",  # name="two words"
        rf"""(?<=["']){_NAME_IN_TEXT}(?P<value>[^\s"']+)["']""",  # "name=a&b"
        rf"""(?<=["'])(?P<name>[\w.+-]{{1,80}})\\?["']\s*:\s*{_QUOTED_VALUE}""",  # "name": "value"
    )
)
"""The pairs in a line of shell, a URL's query or JSON. They only look ahead, so that a value may hold another pair."""
_QUERY: Final = r"\?[\w.-]+="
_URL_USER: Final = r"""(?:\(secret:\w+\)|[^\s/:?"'])*(?<!\(secret)"""
"""It may be a reference, as for a token, whose colon begins no password."""
_URL_PASSWORD: Final = re.compile(
    rf"""://{_URL_USER}:(?!\d+{_QUERY})(?P<value>[^\s/"'][^\s/@"']*(?:@(?:(?!{_QUERY})[^\s/"'])*)?)@(?!sha256:)"""
)
"""The password ends at the last `@` before the path or the query."""
_KNOWN_FORMAT: Final = re.compile(
    r"(?<![\w-])(?P<value>hf_[A-Za-z0-9]{30,}|sk-(?=[\w-]*[A-Za-z0-9]{20})[\w-]+|gh[pousr]_[A-Za-z0-9]{30,}"
    r"|github_pat_\w{30,}|xox[a-z]-\d[\w-]{10,}|eyJ[\w-]{10,}\.[\w-]{10,}\.[\w-]+)"
)
"""Tokens of Hugging Face, OpenAI, GitHub and Slack, and JSON web tokens."""


def hide_in_text(text: str, values: dict[str, str], name: str = "") -> str:
    """Return `text` with references, which it adds to `values`. `name` is the option or variable that has it."""
    if _is_named_credential(name, text):
        return refer(name, text, values)

    pairs = (match for pattern in _NAMED for match in pattern.finditer(text))
    named = (match for match in pairs if _is_named_credential(match["name"], match["value"]))
    in_urls = (match for match in _URL_PASSWORD.finditer(text) if not _is_placeholder(match["value"]))
    places = [
        *((match.span("value"), match["name"]) for match in named),
        *((match.span("value"), "url_password") for match in in_urls),
        *((match.span("value"), name or "token") for match in _KNOWN_FORMAT.finditer(text)),
    ]
    pieces = []
    position = 0
    for (start, end), label in sorted(places, key=lambda place: (place[0][0], -place[0][1])):  # longest first
        if start >= position:
            pieces += [text[position:start], refer(label, text[start:end], values)]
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
            hidden.append(f"{option}={_hide_in_argument(value, values, option)}")
        elif re.fullmatch(r"-[a-z]*c", previous_option):  # a line of shell, as in `bash -c 'PGPASSWORD=... psql'`
            hidden.append(hide_in_text(word, values))
        else:
            hidden.append(_hide_in_argument(word, values, "" if word.startswith("-") else previous_option))
        previous_option = word if is_option and not equals else ""
    return hidden


def mask_words(words: Iterable[str]) -> list[str]:
    """Return a command line for a message."""
    return [REFERENCE.sub(MASK, word) for word in hide_in_words(words, {})]


def hide_in_variables(variables: Mapping[str, str], values: dict[str, str]) -> dict[str, str]:
    return {name: hide_in_text(value, values, name) for name, value in variables.items()}


def refer(label: str, value: str, values: dict[str, str]) -> str:
    """Return a reference to `value`, and add that to `values`."""
    name = name_for(label, value)
    values[name] = value
    return reference_to(name)


def reveal(text: str, values: Mapping[str, str]) -> str:
    """Resolve the references to credentials that `values` has. Those to declared secrets stay."""
    return REFERENCE.sub(lambda match: values.get(match[1], match[0]), text)


def name_for(label: str, value: str) -> str:
    digest = hashlib.sha256(value.encode("utf-8", "backslashreplace")).hexdigest()[:8]
    return PREFIX + "_".join([*re.findall("[A-Za-z0-9]+", label), digest]).upper()


def label_of(name: str) -> str:
    """Return `HUB_TOKEN` for `ZRUN_CREDENTIAL_HUB_TOKEN_5F1C09AB`."""
    return name.removeprefix(PREFIX).rpartition("_")[0]


def _hide_in_argument(text: str, values: dict[str, str], option: str) -> str:
    pair = _ASSIGNMENT.fullmatch(text)
    if pair and _is_named_credential(pair["name"], pair["value"]) and not _is_named_credential(option, text):
        return text[: pair.start("value")] + refer(pair["name"], pair["value"], values) + pair["quote"]
    return hide_in_text(text, values, option)


def _is_placeholder(password: str) -> bool:
    return password.startswith("{") or _VARIABLE.fullmatch(password) is not None or has_reference(password)


def _is_named_credential(name: str, value: str) -> bool:
    is_value = len(value) >= SHORTEST and not _ORDINARY_VALUE.fullmatch(value) and not has_reference(value)
    return is_value and _NAME.fullmatch(name) is not None
