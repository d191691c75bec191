"""Compares a library's version with those that zrun was tested with."""

from typing import Final

from zrun.core.hooks.table import SUPPORTED
from zrun.core.support import release_of

ADVICE: Final = "check your job with `zrun drill`"


def describe_untested(library: str, version: str) -> str:
    """Return a sentence about a minor version outside the tested ones, or "" for any other."""
    oldest, newest = SUPPORTED[library]
    release = release_of(version)
    if not release or release_of(oldest) <= release <= release_of(newest):
        return ""
    return (
        f"{library} {version} is outside the versions that this zrun was tested with ({oldest} to {newest}), so "
        "zrun may miss its errors or resume it inexactly"
    )


def is_newer_minor(library: str, version: str) -> bool:
    """Whether it follows the newest tested version within one major version, as a fresh install soon will."""
    release = release_of(version)
    newest = release_of(SUPPORTED[library][1])
    return release > newest and release[0] == newest[0]
