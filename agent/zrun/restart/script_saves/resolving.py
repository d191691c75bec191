"""Gives a file event the real paths that the tracker's parts compare. That asks the storage, and may raise OSError."""

import os
from pathlib import Path

from zrun.core.storage import reads
from zrun.formats.script_saves.file_types import kind_of_name
from zrun.watch.process.file_events import FileEvent, Operation, real_path


def resolve(event: FileEvent, *, with_code: bool = False) -> FileEvent | None:
    """Return None if the event is of no interest, or its operation is bound to fail.

    The opening of a Python file, as in an import, is of interest only `with_code`. A new link becomes a WRITE.
    """
    name = str(event.name)
    if event.operation in {Operation.READ, Operation.WRITE, Operation.EXTEND}:
        return _opening(event) if with_code or not name.endswith((".py", ".pyc")) else None
    if event.operation is Operation.LIST:
        return event

    path = _resolve_entry(name)
    if event.operation is Operation.MOVE:
        return _renaming(path, _resolve_entry(event.target_name))
    if event.operation is Operation.LINK:
        return None if path is None or os.path.lexists(path) else FileEvent(Operation.WRITE, path)
    return FileEvent(event.operation, path) if path else None


def _renaming(source: Path | None, target: Path | None) -> FileEvent | None:
    if source is None or target is None or source == target or not reads.exists(source):
        return None
    return FileEvent(Operation.MOVE, source, kind=kind_of_name(target), target=target)


def _opening(event: FileEvent) -> FileEvent | None:
    if event.operation is not Operation.WRITE:
        return event
    # `open` is about to fail if the name is invalid, or if the mode "x" meets an existing file.
    if (path := real_path(event.name)) is None or (event.flags & os.O_EXCL and reads.exists(path)):
        return None
    return FileEvent(Operation.WRITE, path, event.flags, kind_of_name(path))


def _resolve_entry(name: str) -> Path | None:
    """Resolve all but the last component: renaming or deleting a symbolic link does not touch its target."""
    path = Path(name)
    parent = real_path(path.parent)
    return parent / path.name if parent else None
