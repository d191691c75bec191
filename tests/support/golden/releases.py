"""The past releases, and comparisons with what they stored."""

import pytest
from tests.support.repository import ROOT

GOLDEN = ROOT / "tests/golden"
each_release = pytest.mark.parametrize("release", sorted(GOLDEN.glob("[0-9]*")), ids=lambda path: path.name)


def without_new_fields(now, then):
    """Return `now` with only the keys that `then` has."""
    if isinstance(now, dict) and isinstance(then, dict):
        return {key: without_new_fields(now[key], value) for key, value in then.items()}
    if isinstance(now, list) and isinstance(then, list) and len(now) == len(then):
        return [without_new_fields(a, b) for a, b in zip(now, then, strict=True)]
    return now


def version_of(release):
    return tuple(map(int, release.name.split(".")[:2]))


ROUNDING = 1e-5
"""CPUs and torch versions round differently."""
