"""Programs written against an earlier release keep working."""

import lzma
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


def test_no_route_has_lost_a_key_of_its_answer():
    files = Path(__file__).parent.glob("*/response-keys.txt.xz")
    released = {fact for path in files for fact in lzma.decompress(path.read_bytes()).decode().splitlines()}
    assert released
    assert sorted(released - interface.response_keys()) == []
