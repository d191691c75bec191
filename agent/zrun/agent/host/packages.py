"""Lists the packages on an interpreter's search path."""

import re
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

from zrun.core.host.procfs import list_or_empty

_METADATA_FOLDER: Final = re.compile(r"(?P<name>[^-]+)(-(?P<version>\d[^-]*)(-py.*)?)?\.(dist|egg)-info")


def list_packages(search_path: Iterable[str]) -> dict[str, str]:
    """Return the versions by normalized name. As in an import, an earlier folder hides a later one's package.

    The folders' names suffice for nearly all, whereas parsing every package's metadata would take up to a second.
    """
    packages: dict[str, str] = {}
    for folder in search_path:
        for path in sorted(list_or_empty(Path(folder))):
            if path.suffix not in {".dist-info", ".egg-info"}:
                continue
            parts = _METADATA_FOLDER.fullmatch(path.name)
            name, version = (parts["name"], parts["version"]) if parts and parts["version"] else _read_metadata(path)
            if name and version:
                packages.setdefault(re.sub(r"[-_.]+", "-", name).lower(), version)
    return dict(sorted(packages.items()))


def _read_metadata(path: Path) -> tuple[str, str]:
    """Return the name and version of a package whose folder does not give them, as after `setup.py develop`."""
    from importlib.metadata import Distribution  # only now, because it is slow to import

    with suppress(OSError, ValueError, KeyError, TypeError):
        metadata = Distribution.at(path).metadata
        return metadata["Name"], metadata["Version"]
    return "", ""
