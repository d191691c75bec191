"""Makes arbitrary values safe to serialize: valid UTF-8, 64-bit integers and strings of bounded length."""

from collections.abc import Callable
from typing import Any, Final

BORDER: Final = 1000
"""How far to search for a word boundary when truncating. A secret that is cut in half would not be redacted."""


def map_leaves(value: Any, kind: type, change: Callable[[Any], Any], *, keys: bool = False) -> Any:
    """Return a copy of nested dicts and lists, with `change` applied to each item of this kind."""
    if isinstance(value, dict):
        mapped = {}
        for key, child in value.items():
            new_key = change(key) if keys and isinstance(key, kind) else key
            mapped[new_key] = map_leaves(child, kind, change, keys=keys)
        return mapped
    if isinstance(value, list | tuple):
        return [map_leaves(child, kind, change, keys=keys) for child in value]
    return change(value) if isinstance(value, kind) else value


def escape_surrogates(value: Any) -> Any:
    """Recursively escape lone surrogates, which UTF-8 cannot encode."""
    return map_leaves(value, str, lambda text: text.encode("utf-8", "backslashreplace").decode(), keys=True)


def limit_integers(value: Any) -> Any:
    """Recursively convert integers beyond 64 bits, such as FLOP counts, to floats."""
    return map_leaves(value, int, _limit_integer)


def _limit_integer(number: int) -> float | str:
    try:
        return number if -(1 << 63) <= number < 1 << 64 else float(number)
    except OverflowError:  # too large even for a float
        return str(number)


def shorten_strings(value: Any, longest: int) -> Any:
    """Recursively replace the middle of long strings with a count of the removed characters."""
    return map_leaves(value, str, lambda text: text if len(text) <= longest else _cut(text, longest))


def _cut(text: str, longest: int) -> str:
    """Keep the start and the end of the text, and move both cuts to white space if there is some nearby."""
    head = text[: longest // 2]
    tail = text[-(longest // 2) :]
    border = min(BORDER, longest // 4)

    # End the head at the last space among its final `border` characters.
    spaces = [at for at, character in enumerate(head[-border:]) if character.isspace()]
    if spaces:
        head = head[: len(head) - len(head[-border:]) + spaces[-1]]

    # Begin the tail after the first space among its first `border` characters.
    at = next((at for at, character in enumerate(tail[:border]) if character.isspace()), -1)
    tail = tail[at + 1 :]
    return f"{head}\n[… {len(text) - len(head) - len(tail)} characters cut …]\n{tail}"
