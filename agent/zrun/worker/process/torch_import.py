"""Imports torch without the cost of garbage collection."""

import importlib

from zrun.core.garbage import long_lived_objects


def import_torch() -> None:
    """Import torch before any user code has run.

    The import creates several hundred thousand objects that live as long as the process. Freezing them spares every
    later full collection from scanning them.
    """
    with long_lived_objects():
        importlib.import_module("torch")
