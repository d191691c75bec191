"""The names of a rank's raw output in the spool directory. `stream` is 1 for stdout and 2 for stderr."""

from pathlib import Path
from typing import Final

_ENDINGS: Final = {1: "out", 2: "err"}


def spool_path(folder: Path, rank: int, stream: int) -> Path:
    """The file that holds the output, with step markers, until the agent has converted it."""
    return folder / f"rank-{rank}.{_ENDINGS[stream]}"


def inlet_path(folder: Path, rank: int, stream: int) -> Path:
    """The pipe or pseudo-terminal that the rank writes to, and that the shim copies to the spool."""
    return folder / f"rank-{rank}.{_ENDINGS[stream]}-inlet"


def slot_path(inlet: Path) -> Path:
    """The shared memory for a pipe's pending step marker. See zrun.watch.rank.marked_stream."""
    return inlet.with_name(f"{inlet.name}-marker")
