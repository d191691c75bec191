"""Keeps the job's declared secrets, and the credentials in its command, out of snapshots and checkpoints.

A string in the script's state may contain one, such as a URL with a token. A rank replaces the value with a reference
when it saves the string, and puts the current value back when it loads it (see core/strings/secret_references.py).
"""

from functools import cache
from typing import Final

from zrun.core import env
from zrun.core.ipc.settings import RankSettings
from zrun.core.strings.secret_references import (
    has_reference,
    replace_secrets_with_references,
    resolve_secret_references,
)

_SHORTEST_IN_STATE: Final = 8
"""A shorter value would be found in unrelated text, which a resume with a new value would then change."""


@cache
def declared_secrets() -> dict[str, str]:
    """Return the values of the variables that the job lists under `secrets`, and its credentials, by name."""
    return env.select(RankSettings.from_json(env.get(env.SETTINGS)).secrets)


def hide_in_state(text: str) -> str:
    if not (secrets := declared_secrets()):
        return text
    return replace_secrets_with_references(
        text, {name: value for name, value in secrets.items() if len(value) >= _SHORTEST_IN_STATE}
    )


def reveal_in_state(text: str) -> str:
    """Replace each reference with the secret's current value, even if the job no longer declares it."""
    if not has_reference(text):
        return text
    from zrun.core.strings import credentials  # most ranks never need its patterns

    # A credential's name has its value's digest. If the job has been given a new value, only the label is the same.
    by_label = {
        credentials.label_of(name): value
        for name, value in declared_secrets().items()
        if name.startswith(credentials.PREFIX)
    }
    replaced = {
        name: by_label[label]
        for name in credentials.REFERENCE.findall(text)
        if (label := credentials.label_of(name)) in by_label
    }
    return resolve_secret_references(text, replaced | env.snapshot() | declared_secrets())
