"""Keeps declared secrets, and the credentials in the command and environment, out of snapshots and checkpoints.

A string in the script's state may contain one, such as a URL with a token. A rank replaces the value with a reference
when it saves the string, and puts the current value back when it loads it (see core/strings/secret_references.py).

A credential that may be an ordinary word, such as `admin`, is replaced only where a command would show it to be one:
under the name of a password, or in a URL.
"""

from functools import cache
from typing import Final

from zrun.core import env
from zrun.core.ipc.settings import RankSettings
from zrun.core.strings import credentials
from zrun.core.strings.secret_references import (
    CREDENTIAL_PREFIX,
    has_reference,
    reference_to,
    replace_secrets_with_references,
    resolve_secret_references,
)

_SHORTEST_IN_STATE: Final = 8
"""A shorter value would be found in unrelated text, which a resume with a new value would then change."""
_SHORTEST_UNDECLARED: Final = 12
"""A shorter password may be an ordinary word."""


@cache
def declared_secrets() -> dict[str, str]:
    """Return the values of the variables that the job lists under `secrets`, and its credentials, by name."""
    return env.select(RankSettings.from_json(env.get(env.SETTINGS)).secrets)


@cache
def given_credentials() -> dict[str, str]:
    """Return all credentials of the job's command by name, including those that are too plain to search for."""
    return {name: value for name, value in env.snapshot().items() if name.startswith(CREDENTIAL_PREFIX)}


@cache
def secrets_in_state() -> dict[str, str]:
    """Return the values that are replaced wherever they occur, by the names of their variables."""
    undeclared = {
        name: value
        for name, value in env.without_zrun_variables(env.snapshot()).items()
        if len(value) >= _SHORTEST_UNDECLARED
        and name.isidentifier()  # a reference can name no other variable
        and _has_unknown_credential(name, value)
    }
    return undeclared | {name: value for name, value in declared_secrets().items() if len(value) >= _SHORTEST_IN_STATE}


def _has_unknown_credential(name: str, value: str) -> bool:
    """A resume has the job's own credentials again, but may lack another variable that holds one."""
    recognized: dict[str, str] = {}
    credentials.hide_in_text(value, recognized, name)
    return not {*recognized.values()} <= {*given_credentials().values()}


def hide_in_state(text: str, key: str = "") -> str:
    """`key` is the name of the attribute or the dict's key that has the text."""
    secrets = secrets_in_state()
    if secrets and any(value in text for value in secrets.values()):
        text = replace_secrets_with_references(text, secrets)
    given = given_credentials()
    if not given or not any(value in text for value in given.values()):
        return text
    recognized: dict[str, str] = {}
    hidden = credentials.hide_in_text(text, recognized, key)
    references = {value: reference_to(name) for name, value in given.items()}
    return credentials.reveal(hidden, {name: references.get(value, value) for name, value in recognized.items()})


def reveal_in_state(text: str) -> str:
    """Replace each reference with the secret's current value, even if the job no longer declares it."""
    if not has_reference(text):
        return text
    # A credential's name has its value's digest. If the job has been given a new value, only the label is the same.
    replaced = {}
    for name in credentials.REFERENCE.findall(text):
        label = credentials.label_of(name)
        values = [value for given, value in given_credentials().items() if credentials.label_of(given) == label]
        if len(values) == 1:  # the passwords of several URLs share a label, and none may go to another's host
            replaced[name] = values[0]
    return resolve_secret_references(text, replaced | env.snapshot() | declared_secrets())
