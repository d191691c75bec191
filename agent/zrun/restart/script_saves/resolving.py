"""Translates Python's audit events."""

import os
from pathlib import Path
from typing import Any, Final

from zrun.core.storage import reads
from zrun.formats.script_saves.file_types import kind_of_name
from zrun.watch.process.file_events import FileEvent, Operation, real_path

_ENTRY_OPERATIONS: Final = {
    "os.mkdir": Operation.MAKE_FOLDER,
    "os.remove": Operation.REMOVE,
    "shutil.rmtree": Operation.REMOVE_TREE,
}
"""The audit events that act on one directory entry."""


def event_of(name: str, args: tuple[Any, ...], *, with_code: bool = False) -> FileEvent | None:
    """Translate a Python audit event. Return None if it is of no interest, or its operation is bound to fail.

    The opening of a Python file, as in an import, is of interest only `with_code`.
    """
    # `os.listdir()` without an argument reports None. The number of a descriptor is ignored.
    file = "." if args[0] is None else args[0]
    if not isinstance(file, str | bytes | os.PathLike):
        return None
    if name == "open":
        is_code = os.fsdecode(file).endswith((".py", ".pyc"))
        # The arguments of this event are the path, the mode and the flags.
        return _opening(os.fsdecode(file), args[2]) if with_code or not is_code else None
    if name in {"os.listdir", "os.scandir"}:
        return FileEvent(Operation.LIST, os.fsdecode(file))
    if name == "os.rename":
        # The arguments are the source, the target, and the dir_fd of each.
        return _renaming(_resolve_entry(file, dir_fd=args[2]), _resolve_entry(args[1], dir_fd=args[3]))

    path = _resolve_entry(file, args[-1] if len(args) > 1 else None)  # before Python 3.11, rmtree has no dir_fd
    return FileEvent(_ENTRY_OPERATIONS[name], path) if path else None


def linking_of(args: tuple[Any, ...]) -> FileEvent | None:
    """Translate the audit event of a new symbolic link, whose arguments are its target, its name and a dir_fd."""
    path = _resolve_entry(args[1], dir_fd=args[2])
    return None if path is None or os.path.lexists(path) else FileEvent(Operation.WRITE, path)


def _renaming(source: Path | None, target: Path | None) -> FileEvent | None:
    if source is None or target is None or source == target or not reads.exists(source):
        return None
    return FileEvent(Operation.MOVE, source, kind=kind_of_name(target), target=target)


def _opening(name: str, flags: int) -> FileEvent | None:
    # Without the flags of the modes "w" and "x", the file keeps its content.
    if not flags & (os.O_TRUNC | os.O_EXCL):
        return FileEvent(Operation.EXTEND if flags & os.O_WRONLY else Operation.READ, name, flags)
    # `open` is about to fail if the name is invalid, or if the mode "x" meets an existing file.
    if (path := real_path(name)) is None or (flags & os.O_EXCL and reads.exists(path)):
        return None
    return FileEvent(Operation.WRITE, path, flags, kind_of_name(path))


def _resolve_entry(name: Any, dir_fd: int | None = None) -> Path | None:
    """Resolve all but the last component: renaming or deleting a symbolic link does not touch its target."""
    path = Path(os.fsdecode(name))
    if dir_fd is not None and dir_fd >= 0:
        path = Path(f"/proc/self/fd/{dir_fd}", path)
    parent = real_path(path.parent)
    return parent / path.name if parent else None
