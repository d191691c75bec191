"""The job's declared secrets in a rank, which keeps them out of the script's state when it saves that."""

from functools import cache
from typing import Final

from zrun.core import env
from zrun.core.ipc.settings import RankSettings
from zrun.core.strings.secret_references import has_reference, hide, reveal

_SHORTEST_IN_STATE: Final = 8
"""A shorter value would be found in unrelated text, which a resume with a new value would then change."""


@cache
def declared_secrets() -> dict[str, str]:
    """Return their values by name."""
    return env.select(RankSettings.from_json(env.get(env.SETTINGS)).secrets)


def hide_in_state(text: str) -> str:
    if not (secrets := declared_secrets()):
        return text
    return hide(text, {name: value for name, value in secrets.items() if len(value) >= _SHORTEST_IN_STATE})


def reveal_in_state(text: str) -> str:
    """Put in the values that the secrets have now. The job need not declare them any more."""
    return reveal(text, env.snapshot() | declared_secrets()) if has_reference(text) else text
