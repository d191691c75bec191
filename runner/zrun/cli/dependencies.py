"""Finds the dependencies that are older than zrun needs. pip only warns when it downgrades one for another package.

Every launch runs this. So the versions come from the names of the `.dist-info` folders, which takes a tenth of the time
that `importlib.metadata` needs.
"""

import os
import re
import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

_LOWER_BOUND: Final = re.compile(r"^Requires-Dist: ([\w.-]+)[^;\n]*?>= *([\d.]+)[^;\n]*$", re.MULTILINE)
"""A requirement with a lower bound. One with a marker, such as an extra's, does not match."""


class _Installed(NamedTuple):
    version: str
    folder: str


def describe_downgrades() -> str:
    """Return a warning that names them, or ""."""
    installed = _find_installed()
    downgrades = []
    for name, minimum in _read_lower_bounds(installed):
        package = installed.get(_normalize(name))
        if package is None or name == "torch":  # the ranks may have another torch, which is checked there
            continue
        if any(_numbers(package.version)) and _numbers(package.version) < _numbers(minimum):
            downgrades.append(f"{name} {minimum} or newer, but finds {package.version}")
    if not downgrades:
        return ""
    return (
        f"zrun may fail, since it needs {', and '.join(downgrades)}\n"
        "  hint: if another package needs the older version, install zrun apart, as with `uv tool install` or pipx"
    )


def _find_installed() -> dict[str, _Installed]:
    """Return the packages by their normalized names. As for an import, the first on `sys.path` counts."""
    installed: dict[str, _Installed] = {}
    for place in sys.path:
        with suppress(OSError):
            for entry in os.listdir(place):  # noqa: PTH208 - a Path for each entry is slow
                if entry.endswith(".dist-info"):
                    name, _, version = entry.removesuffix(".dist-info").partition("-")
                    installed.setdefault(_normalize(name), _Installed(version, f"{place}/{entry}"))
    return installed


def _read_lower_bounds(installed: Mapping[str, _Installed]) -> list[tuple[str, str]]:
    with suppress(KeyError, OSError):
        return _LOWER_BOUND.findall(Path(installed["zrun"].folder, "METADATA").read_text(encoding="utf-8"))
    return []


def _normalize(name: str) -> str:
    return name.lower().replace("-", "_").replace(".", "_")


def _numbers(version: str) -> tuple[int, ...]:
    """`13.0rc1` gives (13, 0, 0). A version that is unknown gives zeros."""
    release = re.match(r"\d+(?:\.\d+)*", version)
    numbers = map(int, release[0].split(".")) if release else ()
    return (*numbers, 0, 0, 0)[:3]
