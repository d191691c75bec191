"""Finds what someone has put into one of zrun's checkpoint folders, such as an export. zrun never deletes that."""

import re
from pathlib import Path
from typing import Final

from zrun.core.storage.factory import get_storage
from zrun.core.storage.path import StoragePath
from zrun.core.strings.formatting import format_list

_WRITTEN_BY_ZRUN: Final = re.compile(
    r"""
    manifest\.json | \.manifest\.json\.[0-9a-f]+\.tmp
    | (rank|part)-\d+\.safetensors                      # a save or an import
    | rank-\d+\.[0-9a-f]+\.(safetensors|tmp)            # the store of frozen weights, or a written snapshot
    | \.?(rank-\d+\.|layout-)[0-9a-f]+\.json(\.[0-9a-f]+\.tmp)?  # the records of a draft
    | \.nfs[0-9a-f]+                                    # a deleted file that is still open
    """,
    re.VERBOSE,
)
"""The file names that zrun uses. A pattern is needed, because a folder without a manifest has no list of its files."""


def find_added(folder: StoragePath) -> list[str]:
    """Return the names in a folder that are not those of the format. Raises OSError."""
    if isinstance(folder, Path):
        try:
            names = [entry.name for entry in folder.iterdir()]
        except (FileNotFoundError, NotADirectoryError):
            return []
    else:
        store = get_storage(folder)
        names = [*store.files(folder), *store.folders(folder)]
    return sorted(name for name in names if not _WRITTEN_BY_ZRUN.fullmatch(name))


def describe_added(names: list[str]) -> str:
    """Return the reason why a folder with these names stays, or "" without any."""
    if not names:
        return ""
    return f"zrun has not written {format_list(names, 3)} in it"
