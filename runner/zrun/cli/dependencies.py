"""Finds the dependencies that are older than zrun needs. pip only warns when it downgrades one for another package."""

import importlib.metadata
import re
from contextlib import suppress
from typing import Final

_LOWER_BOUND: Final = re.compile(r"([\w.-]+)[^;]*?>=\s*([\d.]+)[^;]*")
"""A requirement with a lower bound. One with a marker, such as an extra's, does not match."""


def describe_downgrades() -> str:
    """Return a warning that names them, or ""."""
    downgrades = []
    with suppress(importlib.metadata.PackageNotFoundError):
        downgrades = list(filter(None, map(_describe_downgrade, importlib.metadata.requires("zrun") or [])))
    if not downgrades:
        return ""
    return (
        f"zrun may fail, since it needs {', and '.join(downgrades)}\n"
        "  hint: if another package needs the older version, install zrun apart, as with `uv tool install` or pipx"
    )


def _describe_downgrade(requirement: str) -> str:
    bound = _LOWER_BOUND.fullmatch(requirement)
    if bound is None or bound[1] == "torch":  # the ranks may have another torch, which is checked there
        return ""
    name, minimum = bound.groups()
    with suppress(importlib.metadata.PackageNotFoundError):
        version = importlib.metadata.version(name)
        if any(_numbers(version)) and _numbers(version) < _numbers(minimum):
            return f"{name} {minimum} or newer, but finds {version}"
    return ""


def _numbers(version: str) -> tuple[int, ...]:
    """`13.0rc1` gives (13, 0, 0). A version that is unknown gives zeros."""
    release = re.match(r"\d+(?:\.\d+)*", version or "")
    numbers = map(int, release[0].split(".")) if release else ()
    return (*numbers, 0, 0, 0)[:3]
