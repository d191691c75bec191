"""A program that follows the manual of 0.10.0 or a later release keeps working."""

import importlib
import lzma
import pkgutil
from pathlib import Path

import pytest
from tests.golden import interface


@pytest.mark.extended
def test_nothing_public_was_removed_or_changed():
    released = {
        fact for path in Path(__file__).parent.glob("*/interface.txt") for fact in path.read_text().splitlines()
    }
    assert released
    assert sorted(released - interface.facts()) == []


@pytest.mark.extended
@pytest.mark.parametrize("path", [*interface.exported_names(), *interface.LAZY_CLASSES])
def test_a_public_name_is_the_object_that_its_module_defines(path):
    """A copy would break `isinstance` and `except`."""
    value = pkgutil.resolve_name(path)
    assert value.__name__ == path.partition(":")[2]
    if path in interface.LAZY_CLASSES:  # a function makes it
        assert pkgutil.resolve_name(path) is value
    else:
        assert getattr(importlib.import_module(value.__module__), value.__name__) is value


def test_no_route_has_lost_a_key_of_its_answer():
    files = Path(__file__).parent.glob("*/response-keys.txt.xz")
    released = {fact for path in files for fact in lzma.decompress(path.read_bytes()).decode().splitlines()}
    assert released
    removed = ["GET /api/jobs/{job}/describe 200 .not_in_force"]  # the upgrade notes name it
    assert sorted(released - interface.response_keys()) == removed
