"""Lists all that is in a program's checkpoint, so that zrun can later prove that it holds nothing else."""

import os
import stat
from pathlib import Path
from typing import Final

from zrun.core.storage.factory import get_storage
from zrun.core.storage.path import StoragePath, parse_location
from zrun.core.strings.formatting import format_list

WHOLE: Final = "."
"""The name under which an inventory lists the checkpoint itself. For a single file, that is the only entry."""

Inventory = dict[str, list[int]]
"""By relative name: a file's size and modification time in ns, only the size in an object store, or [] for a folder."""


def take_inventory(checkpoint: str | Path) -> Inventory:
    """List the checkpoint's files and folders. Links are not followed. Raises OSError."""
    if "://" in str(checkpoint):
        try:
            return _list_objects(parse_location(str(checkpoint)), "")
        except Exception as error:  # the program may reach a store that zrun has no library for
            raise OSError(f"{checkpoint} cannot be listed: {error}") from error

    inventory: Inventory = {}
    unlisted = [Path(checkpoint)]
    while unlisted:
        path = unlisted.pop()
        status = path.lstat()
        is_folder = stat.S_ISDIR(status.st_mode)
        inventory[os.path.relpath(path, checkpoint)] = [] if is_folder else [status.st_size, status.st_mtime_ns]
        unlisted.extend(path.iterdir() if is_folder else ())
    return inventory


def _list_objects(folder: StoragePath, prefix: str) -> Inventory:
    store = get_storage(folder)
    inventory = {f"{prefix}{name}": [size] for name, size in store.files(folder).items()}
    for name in store.folders(folder):
        inventory |= _list_objects(folder / name, f"{prefix}{name}/")
    return inventory


def describe_difference(before: Inventory, now: Inventory) -> str:
    """Name the files that were added, changed and removed, as in "a.pt added; b.pt removed", or return "" if none."""
    added = now.keys() - before.keys()
    differences = {
        # A new folder is named without its contents.
        "added": sorted(name for name in added if name.rpartition("/")[0] not in added),
        "changed": sorted(name for name in before.keys() & now.keys() if before[name] != now[name]),
        "removed": sorted(before.keys() - now.keys()),
    }
    return "; ".join(f"{format_list(names, 3)} {verb}" for verb, names in differences.items() if names)
