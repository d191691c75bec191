"""Shows which file operations reach the subscribers of file events."""

from contextlib import contextmanager
from pathlib import Path

from zrun.core.hooks.patches import Patches
from zrun.core.hooks.table import Feature, Hook, Kind
from zrun.watch.process import file_stream


@contextmanager
def subscribed(subscriber, *audit_events, feature="test"):
    patches = Patches(Feature(feature, ("os",), None, "", tuple(Hook(name, "", Kind.AUDIT) for name in audit_events)))
    file_stream.subscribe(patches, subscriber)
    try:
        yield patches
    finally:
        patches.remove()


@contextmanager
def list_opened_files():
    names = []
    with subscribed(lambda event: names.append(Path(event.name).name), "open"):
        yield names
