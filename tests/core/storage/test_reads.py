"""An error of the storage is never the answer "is not there"."""

import errno
import os
from contextlib import nullcontext
from pathlib import Path

import pytest
from tests.support.failing_lookups import fail_lookups

from zrun.core.storage import reads

QUESTIONS = {
    reads.exists: Path.exists,
    reads.is_file: Path.is_file,
    reads.is_folder: Path.is_dir,
    reads.is_link: Path.is_symlink,
}


@pytest.fixture
def tree(tmp_path):
    for name in ("a/one.json", "a/.hidden", "a/deep/two.json", "b[1]/one.json", "file"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()
    for name, target in (("link", "a"), ("dangling", "nothing"), ("loop", "loop")):
        (tmp_path / name).symlink_to(target)
    return tmp_path


@pytest.mark.parametrize("name", ["a", "file", "file/below", "link", "dangling", "loop", "loop/below", "nothing", "\0"])
def test_working_storage_gives_the_answers_of_pathlib(tree, name):
    for question, method in QUESTIONS.items():
        assert question(tree / name) == method(tree / name), question


@pytest.mark.parametrize("pattern", ["*", "*/*", "*/one.json", "a/*/*.json", "*/.*", "?", "b[[]1]/*", "file/*", "no/*"])
def test_a_pattern_matches_as_in_pathlib(tree, pattern):
    assert sorted(reads.glob(tree, pattern)) == sorted(tree.glob(pattern))


@pytest.mark.parametrize("pattern", ["**/*", "**/*.json", "a/**/*.json", "no/**/*"])
def test_two_stars_match_any_depth_as_in_pathlib(tree, pattern):
    assert sorted(reads.glob(tree, pattern)) == sorted(tree.glob(pattern))


@pytest.mark.parametrize("name", ["", "link", "file", "nothing"])
def test_a_walk_finds_the_same_as_pathlib(tree, name):
    assert sorted(reads.walk(tree / name)) == sorted((tree / name).rglob("*"))


@pytest.mark.parametrize("code", [errno.EIO, errno.ESTALE, errno.EACCES])
@pytest.mark.parametrize("question", QUESTIONS)
def test_a_question_raises_the_error(tree, monkeypatch, question, code):
    fail_lookups(monkeypatch, tree / "file", code)
    with pytest.raises(OSError, match=os.strerror(code)):
        question(tree / "file")


@pytest.mark.parametrize("pattern", ["*/*/*.json", "a/deep", None])
def test_a_search_raises_an_error_at_any_depth(tree, monkeypatch, pattern):
    fail_lookups(monkeypatch, tree / "a/deep")
    with pytest.raises(OSError, match="Input/output"):
        list(reads.glob(tree, pattern) if pattern else reads.walk(tree))


@pytest.mark.parametrize(
    ("code", "times", "raises", "pauses"),
    [(errno.EIO, 1, False, 1), (errno.EIO, 2, True, 1), (errno.EACCES, 1, True, 0)],
)
def test_a_lookup_is_retried_once_and_only_for_a_failure(tree, monkeypatch, code, times, raises, pauses):
    slept = []
    monkeypatch.setattr(reads.time, "sleep", slept.append)
    fail_lookups(monkeypatch, tree / "file", code, times)
    with reads.retrying_lookups(), pytest.raises(OSError, match=os.strerror(code)) if raises else nullcontext():
        assert reads.is_file(tree / "file")
    assert len(slept) == pauses


def test_a_search_passes_over_a_forbidden_folder(tree, monkeypatch):
    fail_lookups(monkeypatch, tree / "a/deep", errno.EACCES)
    assert {path.name for path in reads.walk(tree / "a")} == {"one.json", ".hidden", "deep"}
