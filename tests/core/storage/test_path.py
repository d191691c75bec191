"""Parsing and validation of checkpoint paths and URLs."""

from pathlib import Path

import pytest

from zrun.core.storage.path import ObjectPath, find_url_problem, is_url, parse_location, path_relative_to


def test_a_url_is_a_prefix_and_anything_else_a_path() -> None:
    assert parse_location("s3://bucket//runs/a/") == ObjectPath("s3", "bucket/runs/a")
    assert parse_location("checkpoints", Path("/runs/a")) == Path("/runs/a/checkpoints")
    assert parse_location("/shared/a", Path("/runs/a")) == Path("/shared/a")
    assert parse_location("file:///shared/with%20space") == Path("/shared/with space")
    assert [is_url(text) for text in ("gs://b", "file:///x", "a/b", "C://x")] == [True, False, False, False]


def test_a_prefix_has_a_name_a_parent_and_a_text() -> None:
    place = parse_location("s3://bucket/runs") / "step-000005"
    assert (str(place), place.name, str(place.parent)) == (
        "s3://bucket/runs/step-000005",
        "step-000005",
        "s3://bucket/runs",
    )
    assert path_relative_to(place, parse_location("s3://bucket")) == "runs/step-000005"
    with pytest.raises(ValueError, match="is not in"):
        path_relative_to(place, parse_location("s3://bucket/run"))


@pytest.mark.parametrize(
    ("text", "word"),
    [
        ("memory://x", "not shared between processes"),
        ("https://host/x", "read-only"),
        ("s3://", "no bucket"),
        ("s3:///x", "no bucket"),
        ("s3://key:secret@bucket/x", "credentials in a URL"),
        ("s3://b/*", "wildcards"),
        ("s3://b/../x", "`..`"),
        ("file://host/x", "three slashes"),
    ],
)
def test_what_cannot_hold_checkpoints_is_refused_with_the_reason(text: str, word: str) -> None:
    assert word in find_url_problem(text)
    assert "secret@" not in find_url_problem(text)
