"""Describes one file operation of the script.

hooks.py reports each operation as a FileEvent, for which `event_of` translates Python's audit events. The *tracker*,
which records the script's saves, passes it to listeners.
"""

import os
import re
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum, auto
from functools import cached_property
from pathlib import Path
from typing import Any, Final

from zrun.core import env
from zrun.core.ipc.injected_faults import Drill
from zrun.core.storage import reads
from zrun.formats.script_saves.file_types import Holds, Kind, kind_of_name
from zrun.formats.script_saves.kept_files import is_folder

_NOT_THE_SCRIPTS: Final = re.compile(r"/__pycache__/|/\.cache/|/torchinductor_|/\.triton/|^/(dev|proc|sys)/")


class Operation(Enum):
    READ = auto()
    WRITE = auto()
    """The file is created or overwritten."""
    EXTEND = auto()
    """The file is opened only for writing, and keeps its content, as with the mode "a"."""
    LIST = auto()
    MAKE_FOLDER = auto()
    MOVE = auto()
    REMOVE = auto()
    REMOVE_TREE = auto()
    LOG_OPENED = auto()
    """A log file was opened. Only this event comes after its operation; only loop capture reports it."""


@dataclass
class FileEvent:
    """An operation that is about to be carried out, and that may fail."""

    operation: Operation
    name: str | Path
    """The path as the script has spelled it, or else a Path that needs no resolving."""
    flags: int = 0
    """The flags of a call of `open`."""
    kind: Kind = Kind.OTHER
    """What a WRITE or a MOVE produces, such as a file with training state."""
    state_parts: Holds | None = None
    """The parts of the training state in a written file, if zrun has seen the saved value."""
    target: Path | None = None
    """The destination of a MOVE."""
    buffer: Any = None
    """The binary buffer of a log."""

    @cached_property
    def path(self) -> Path:
        """The real path. Most reads and listings interest no listener, and resolving is slow on NFS."""
        return self.name if isinstance(self.name, Path) else real_path(self.name) or Path(self.name)

    @property
    def is_removal(self) -> bool:
        return self.operation in {Operation.REMOVE, Operation.REMOVE_TREE}

    def changes(self) -> list[tuple[Path, Kind]]:
        """Return each file or folder that is about to be written, replaced or deleted, with its new kind."""
        if self.target is not None:  # a rename, which leaves nothing at the source
            return [(self.path, Kind.OTHER), (self.target, self.kind)]
        # Removing a folder as a file, or a file as a tree, fails and changes nothing.
        removes = self.is_removal and is_folder(self.path) == (self.operation is Operation.REMOVE_TREE)
        return [(self.path, self.kind)] if removes or self.operation is Operation.WRITE else []

    def recreate(self) -> None:
        """Create an empty file or folder at the path, so that the script's removal succeeds although it was gone."""
        if self.operation is Operation.REMOVE_TREE:
            self.path.mkdir(exist_ok=True)
        else:
            self.path.touch(exist_ok=True)


def is_the_scripts(path: str) -> bool:
    """Return False for zrun's own files, and for those of caches and of the system."""
    return not path.startswith(list_own_folders()) and not is_cache(path)


def is_cache(path: str) -> bool:
    """Whether the file belongs to a cache, or to the system."""
    return _NOT_THE_SCRIPTS.search(path) is not None


def list_own_folders() -> tuple[str, ...]:
    """Return the prefixes of the files that zrun itself writes."""
    places = list(env.select((env.RUN_DIR, env.SPOOL_DIR, env.ATTEMPT_DIR, env.SHM_DIR, env.CHECKPOINT_DIR)).values())
    if drill := env.get(env.DRILL):  # under `zrun drill`, the ranks also write traces
        with suppress(ValueError, KeyError, TypeError):  # the bootstrap reports a malformed value
            places.append(str(Drill.from_json(drill).traces_dir))
    return tuple(f"{name}/" for place in places for name in (place, os.path.realpath(place)))


def real_path(name: Any) -> Path | None:
    """Return None for descriptors and for names that the operation itself will reject."""
    try:
        return Path(os.path.realpath(os.fsdecode(name)))
    except (TypeError, ValueError, OSError):
        return None


def path_of_file(file: object) -> Path | None:
    """Return the real path of what a save writes to, which is given as a name or as a stream. None if it has none."""
    # Since Python 3.13, the member of a zip file has a `name` too, but that is its name inside the archive.
    if type(file).__module__ == "zipfile":
        return None
    return real_path(file) or real_path(getattr(file, "name", None))


# Python's audit events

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
