"""Locates the snapshot files, which are anonymous files that the node's shim holds open, under /proc.

Each rank has two such files, its *slots*.
"""

from zrun.core import env
from zrun.core.ipc.snapshots import SNAPSHOT_SLOTS, list_snapshot_files

SnapshotPaths = tuple[str, ...]
"""The paths of one rank's slots."""


def find_local_files() -> dict[int, SnapshotPaths]:
    """Return the snapshot files on this node by rank, including mirrors of other nodes' ranks.

    The result is empty if there is no shim or its files are inaccessible.
    """
    return {
        rank: tuple(path_by_slot[slot] for slot in SNAPSHOT_SLOTS)
        for rank, path_by_slot in list_snapshot_files(env.get(env.MEMORY)).items()
        if {*SNAPSHOT_SLOTS} <= path_by_slot.keys()
    }
