"""What a job's ranks use on one node, without zrun's own snapshots, staging buffers and standbys."""

import msgspec


class RankUsage(msgspec.Struct, frozen=True, array_like=True):
    """One rank with its child processes."""

    rank: int
    host_bytes: int
    """Resident memory without mapped files. Pages that these processes share count once."""
    workers_bytes: int
    """The children's part of it."""
    open_files: int
    open_files_limit: int
    """Both are of the process that is nearest to its limit."""
    gpu_bytes: int | None = None
    """What torch has allocated between two steps, on the rank's fullest GPU."""


class NodeUsage(msgspec.Struct, frozen=True, array_like=True):
    """`shm_bytes` is what the whole node keeps in /dev/shm."""

    ranks: tuple[RankUsage, ...] = ()
    shm_bytes: int = 0
    shm_limit_bytes: int = 0
