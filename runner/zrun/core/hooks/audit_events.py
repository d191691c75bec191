"""Passes Python's audit events, such as `open`, to the listeners of all features through a single audit hook."""

import sys
import threading
import weakref
from collections.abc import Callable
from typing import Any

from zrun.core.hooks import dynamo

Listener = Callable[[str, tuple[Any, ...]], object]
_audit_listeners: dict[str, list[Listener]] = {}
_locks: "list[weakref.ref[Any]]" = []


def listen(event: str, listener: Listener) -> Callable[[], None]:
    """Call `listener` before each such operation. Returns a function that ends this."""
    if not _audit_listeners:
        sys.addaudithook(_dispatch)  # just one: a hook slows down every audited operation, and cannot be removed
    listeners = _audit_listeners.setdefault(event, [])
    hidden_listener = dynamo.hide_from_compiler(listener)
    listeners.append(hidden_listener)
    return lambda: listeners.remove(hidden_listener)


def create_lock() -> "threading.RLock":
    """Return a lock for a listener's state. While a thread holds it, that thread's operations reach no listener.

    A listener that opens a file would otherwise run the others under its lock. Two threads could then take the locks
    of two listeners in opposite orders, and deadlock.
    """
    lock = threading.RLock()
    _locks.append(weakref.ref(lock, _locks.remove))
    return lock


@dynamo.never_compile_frame
def _dispatch(event: str, args: tuple[Any, ...]) -> None:
    if _audit_listeners and event in _audit_listeners:  # Python sets the global to None while it exits
        for reference in _locks:
            # The lock is asked, because an interrupt could leave a separate flag set for good.
            if (lock := reference()) is not None and lock._is_owned():  # noqa: SLF001
                return
        for listener in _audit_listeners[event]:
            listener(event, args)
