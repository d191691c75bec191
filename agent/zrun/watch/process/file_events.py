"""Describes one file operation of the script.

file_stream.py makes a FileEvent of each operation that Python audits, with the names that the script has used. The
tracker of the script's saves resolves those (restart/script_saves/resolving.py), and adds the writes of native code.
"""

import os
from dataclasses import dataclass
from enum import Enum, auto
from functools import cached_property
from pathlib import Path
from typing import Any

from zrun.core.storage import reads
from zrun.formats.script_saves.file_types import Holds, Kind


class Operation(Enum):
    READ = auto()
    WRITE = auto()
    """The file is created or overwritten."""
    EXTEND = auto()
    """The file is opened only for writing, and keeps its content, as with the mode "a"."""
    EXECUTE = auto()
    """The code of a module begins to run."""
    LIST = auto()
    MAKE_FOLDER = auto()
    LINK = auto()
    """A symbolic link is created."""
    COPY = auto()
    """It is followed by the READ and the WRITE of the two files."""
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
    """The destination of a MOVE, once the event is resolved."""
    target_name: str = ""
    """The destination of a MOVE or a COPY, as the script has spelled it."""
    buffer: Any = None
    """The binary buffer of a log."""

    @cached_property
    def path(self) -> Path:
        """The real path. Most reads and listings interest no listener, and resolving is slow on NFS."""
        return self.name if isinstance(self.name, Path) else real_path(self.name) or Path(self.name)

    @property
    def written_name(self) -> str:
        """The name of the file that is opened for any kind of writing, even with "r+", or moved over. Else ""."""
        if self.operation is Operation.MOVE:
            return self.target_name
        return str(self.name) if self.flags & (os.O_WRONLY | os.O_RDWR) else ""

    @property
    def is_removal(self) -> bool:
        return self.operation is Operation.REMOVE or self.operation is Operation.REMOVE_TREE

    def changes(self) -> list[tuple[Path, Kind]]:
        """Return each file or folder that is about to be written, replaced or deleted, with its new kind."""
        if self.target is not None:  # a rename, which leaves nothing at the source
            return [(self.path, Kind.OTHER), (self.target, self.kind)]
        # Removing a folder as a file, or a file as a tree, fails and changes nothing.
        removes = self.is_removal and _is_real_folder(self.path) == (self.operation is Operation.REMOVE_TREE)
        return [(self.path, self.kind)] if removes or self.operation is Operation.WRITE else []

    def recreate(self) -> None:
        """Create an empty file or folder at the path, so that the script's removal succeeds although it was gone."""
        if self.operation is Operation.REMOVE_TREE:
            self.path.mkdir(exist_ok=True)
        else:
            self.path.touch(exist_ok=True)


def _is_real_folder(path: Path) -> bool:
    return reads.is_folder(path) and not reads.is_link(path)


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
