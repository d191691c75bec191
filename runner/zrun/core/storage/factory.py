"""Selects the storage backend for a checkpoint location."""

from pathlib import Path
from typing import Final

from zrun.core.storage.path import ObjectPath, StoragePath
from zrun.core.storage.protocol import Storage

mounts: Final[dict[Path, Storage]] = {}
"""Directories on another node's disk, each with the backend that reaches it."""


def get_storage(place: StoragePath) -> Storage:
    """Return the backend for `place`. Each backend is imported on first use."""
    if isinstance(place, ObjectPath):
        from zrun.core.storage.object_store import ObjectStore

        return ObjectStore(place.scheme)
    from zrun.core.storage.local import LocalDisk

    return next((storage for folder, storage in mounts.items() if place.is_relative_to(folder)), LocalDisk())
