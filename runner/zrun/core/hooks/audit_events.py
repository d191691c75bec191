"""Passes Python's audit events, such as `open`, to the listeners of all features through a single audit hook."""

import sys
from collections.abc import Callable
from typing import Any

from zrun.core.hooks import dynamo

Listener = Callable[[str, tuple[Any, ...]], object]
_audit_listeners: dict[str, list[Listener]] = {}


def listen(event: str, listener: Listener) -> Callable[[], None]:
    """Call `listener` before each such operation. Returns a function that ends this."""
    if not _audit_listeners:
        sys.addaudithook(_dispatch)  # just one: a hook slows down every audited operation, and cannot be removed
    listeners = _audit_listeners.setdefault(event, [])
    hidden_listener = dynamo.hide_from_compiler(listener)
    listeners.append(hidden_listener)
    return lambda: listeners.remove(hidden_listener)


@dynamo.never_compile_frame
def _dispatch(event: str, args: tuple[Any, ...]) -> None:
    if _audit_listeners and event in _audit_listeners:  # Python sets the global to None while it exits
        for listener in _audit_listeners[event]:
            listener(event, args)
