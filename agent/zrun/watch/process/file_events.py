"""Describes one file operation of the script.

hooks.py reports each operation as a FileEvent, for which `event_of` translates Python's audit events. The *tracker*,
which records the script's saves, passes it to listeners.
"""

import os
from dataclasses import dataclass
from enum import Enum, auto
from functools import cached_property
from pathlib import Path
from typing import Any

from zrun.formats.script_saves.file_types import Holds, Kind
from zrun.formats.script_saves.kept_files import is_folder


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
