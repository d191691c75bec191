"""Session and the parts of its training loop. Start with session.py."""

from typing import Any


def __getattr__(name: str) -> Any:
    """Export Session lazily, because it imports torch."""
    if name == "Session":
        from zrun.worker.process.seeds import api_used
        from zrun.worker.session.session import Session

        api_used()
        return Session
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
