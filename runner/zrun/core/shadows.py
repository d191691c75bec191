"""Finds files that are named like a standard module. This module imports only what `python -m` has loaded."""

import os
import sys
from importlib.machinery import BuiltinImporter, FrozenImporter, PathFinder


def find_shadows(folder: str) -> set[str]:
    """Return the standard modules that Python would import from `folder` instead, if it were first in sys.path."""
    try:
        names = {entry.partition(".")[0] for entry in os.listdir(folder or ".")}  # noqa: PTH208
    except OSError:
        return set()
    return {
        name
        for name in names & sys.stdlib_module_names
        if not (BuiltinImporter.find_spec(name) or FrozenImporter.find_spec(name))
        and getattr(PathFinder.find_spec(name, [folder]), "origin", None)  # a plain directory does not count
    }
