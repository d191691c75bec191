"""What a launch does for each earlier run, and that the short cuts for that give the same answers."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from zrun.client import stored
from zrun.core.run_dir import RunFolder
from zrun.launch import runs, skim
from zrun.launch.same_command import Command
from zrun.spec.identity.values import Value, digest
from zrun.spec.job import JobSpec, spec_to_dict

ANY_TEXT = st.text(st.characters(exclude_categories=()), max_size=8)


@given(ANY_TEXT, ANY_TEXT, ANY_TEXT)
def test_a_value_is_hashed_as_in_the_stored_records(salt, text, shape):
    for value in (Value(text, shape, "content", is_place=True), Value(text, text, "content", is_place=True)):
        expected = Value(digest([salt, value.text]), digest([salt, value.shape]), "content", is_place=True)
        assert value.with_hashed_texts(salt) == expected


@pytest.mark.parametrize(
    "content",
    [
        None,
        b"",
        b"[]",
        b"{}",
        b'{"attempts": [{}]}',
        b'{"attempts": [1]}',
        b'{"attempts": {"1": {}}}',
        b'{"name": "a", "state": "b", "more": {"name": "c", "state": "d"}}',
        b'{"name": 1, "state": ["b"]}',
        b'{"name": "a", "state": "b", "loss": NaN}',
        b'{"name": "a\\udcff", "state": "b", "run": ["\\udcff"]}',
        b'{"name": "a", "state": "b", "damaged": "\xff"}',
        b'{"name": "a", "state": "b", "cut": [1, ',
        b'{"name": "a", "state": "b"} and more',
        b'{"name": "a", "state": "b", "name": "c", "state": "d"}',
        b'\xef\xbb\xbf{"name": "a", "state": "b"}',
    ],
)
def test_skimming_a_file_gives_what_reading_it_does(tmp_path, content):
    folder = RunFolder(tmp_path)
    if content is not None:
        folder.spec_json.write_bytes(content)
        folder.verdict_file.write_bytes(content)
    assert skim.read_name(folder) == stored.read_spec(folder)["name"]
    assert skim.read_state(folder) == stored.read_state(folder)
    assert skim.has_attempts(folder) == bool(stored.read_verdict(folder)["attempts"])


def test_a_launch_compares_itself_once_with_each_finished_run(tmp_path, monkeypatch):
    def launch():
        command = Command(tmp_path, JobSpec("train", ["train.py"]))
        command.find_twins()
        assert command.choose().folder is None
        folder = runs.make_folder(tmp_path, "train")
        runs.write_job(folder, spec_to_dict(command.spec), "")
        command.record(folder)
        folder.verdict_file.write_text(json.dumps({"state": "SUCCEEDED"}))

    for _ in range(10):
        launch()
    compared = []
    compare = Command.compare
    monkeypatch.setattr(Command, "compare", lambda self, record: compared.append(record) or compare(self, record))
    launch()
    assert len(compared) == 10
