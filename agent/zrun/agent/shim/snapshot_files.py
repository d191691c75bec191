"""Holds the anonymous files in which ranks store snapshots. They outlive the ranks and vanish with the shim.

The files are created empty at launch and use no memory until written. Standard library only.
"""

import os
from collections.abc import Iterable

from zrun.core.host import syscalls
from zrun.core.ipc.snapshots import KINDS, file_name


class MemoryFiles:
    """The snapshot files of one job on this node."""

    def __init__(self) -> None:
        self._handles: dict[str, int] = {}

    def make(self, ranks: Iterable[int]) -> None:
        """Create any missing files for these ranks. Raises OSError."""
        for name in (file_name(rank, kind) for rank in ranks for kind in KINDS):
            if name not in self._handles:
                self._handles[name] = syscalls.anonymous_file(name)

    def close(self) -> None:
        for handle in self._handles.values():
            os.close(handle)
        self._handles.clear()
