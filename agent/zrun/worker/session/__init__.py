"""Forwards `Session`, which earlier releases exported here as well."""

from typing import Any


def __getattr__(name: str) -> Any:
    """Export Session lazily, because it imports torch."""
    if name == "Session":
        from zrun.state.session.session import Session
        from zrun.worker.startup.seeds import api_used

        api_used()
        return Session
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
