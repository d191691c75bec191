"""Dispatches Python's audit events from a single hook, because every hook slows down every audited operation."""

import sys
from collections.abc import Callable
from typing import Any

from zrun.core.hooks import dynamo

Listener = Callable[[str, tuple[Any, ...]], object]
_listeners: dict[str, list[Listener]] = {}


def listen(event: str, listener: Listener) -> Callable[[], None]:
    """Call `listener` before each such operation. Returns a function that ends this."""
    if not _listeners:
        sys.addaudithook(_dispatch)  # cannot be removed
    listeners = _listeners.setdefault(event, [])
    listeners.append(listener := dynamo.hidden(listener))
    return lambda: listeners.remove(listener)


@dynamo.skipped
def _dispatch(event: str, args: tuple[Any, ...]) -> None:
    if event in _listeners:
        for listener in _listeners[event]:
            listener(event, args)
