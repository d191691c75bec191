"""Recognizes the `lazy import` statements of Python 3.15, without making them import anything.

Until a lazily imported name is first used, its module is not loaded, and the namespace's dict has a placeholder.
"""

import re
import sys
import types
from typing import Final

SESSION: Final = "zrun.worker.Session"
FAILURE_NOTE: Final = re.compile(r"lazy import of '[\w.]+' raised an exception during resolution")
"""The message of an ImportError that Python makes the *cause* of an import's real error, only to show the statement."""
_PLACEHOLDER: Final = getattr(types, "LazyImportType", None)


def is_placeholder(value: object) -> bool:
    """Whether a value from a namespace's dict stands for an import that has not run. Its `resolve()` would run it."""
    return type(value) is _PLACEHOLDER


def is_pending(name: str) -> bool:
    """Whether `lazy import a.b` or `lazy from a import b`, for the name "a.b", has yet to run its import."""
    return name in getattr(sys, "lazy_modules", ())


def has_imported_session() -> bool:
    """Whether the script has imported Session, lazily or not."""
    return "zrun.state.session.session" in sys.modules or is_pending(SESSION)
