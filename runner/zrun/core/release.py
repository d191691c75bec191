"""The release of this code, and the *stamp* by which a stored record names the release that has written it.

A reader of old data goes by the stamp, or by the record's format version. Only in a part of a rank's saved state,
which has neither, does a missing key tell of an earlier release.

The release is a constant, because `importlib.metadata` is slow, and a rank's interpreter may lack zrun's metadata.
"""

from collections.abc import Mapping
from typing import Any, Final

RELEASE: Final = "0.12.0"
"""Equal to the version in pyproject.toml."""
KEY: Final = "release"


def stamp(record: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of the record that names this release as its writer."""
    return {**record, KEY: RELEASE}


def without_stamp(record: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of the record with its contents alone, for a reader that goes through all keys."""
    return {key: value for key, value in record.items() if key != KEY}


def is_stamped(record: Mapping[str, Any]) -> bool:
    """Whether the record names its writer. If not, it comes from release 0.10.0 or an earlier one."""
    return bool(record.get(KEY))
