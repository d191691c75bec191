"""Measures and empties the in-memory files that hold a job's snapshots on this node.

The shim holds all of them open, so their paths are links in its /proc/PID/fd. Those of the node's own ranks count as
SNAPSHOTS, and the copies from another node as MIRRORS.
"""

from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from zrun.agent.decisions.memory_budget import Use
from zrun.agent.host.vitals import SHM
from zrun.core.host.memory import Memory, read_memory
from zrun.core.ipc.snapshots import allocated_bytes, free_unless_mapped, list_snapshot_files, parse_link


def list_by_use(shim_pid: int | None, own_ranks: Collection[int]) -> dict[Use, list[str]]:
    files: dict[Use, list[str]] = {Use.SNAPSHOTS: [], Use.MIRRORS: []}
    for rank, paths in list_snapshot_files(f"/proc/{shim_pid}/fd" if shim_pid else "").items():
        files[Use.SNAPSHOTS if rank in own_ranks else Use.MIRRORS] += paths.values()
    return files


def measure(files: dict[Use, list[str]]) -> tuple[dict[Use, int], Memory]:
    """Return the files' bytes by use, and a reading of the node's memory from the same moment."""
    # A file may grow or shrink while the free memory is read, and those bytes would count as neither free nor held.
    # So measure the files before and after, and take the larger size.
    before = _sizes(files)
    memory = read_memory()
    after = _sizes(files)
    return {use: max(before[use], after[use]) for use in files}, memory


def _sizes(files: dict[Use, list[str]]) -> dict[Use, int]:
    return {use: sum(map(allocated_bytes, paths)) for use, paths in files.items()}


def are_in_shm(files: dict[Use, list[str]]) -> bool:
    """Whether the snapshots' files are in /dev/shm, as on a system without memfd."""
    with suppress(OSError):
        # All files are of one kind, so the first one decides.
        for path in files[Use.SNAPSHOTS][:1] + files[Use.MIRRORS][:1]:
            return Path(path).readlink().is_relative_to(SHM)
    return False


def free(paths: Collection[str]) -> None:
    """Empty the snapshot files that no process has mapped. This takes seconds."""
    for path in paths:
        with suppress(OSError):
            # Check that this is still a snapshot file: the shim may have died meanwhile, and its pid been reused.
            if parse_link(str(Path(path).readlink())):
                free_unless_mapped(path)
