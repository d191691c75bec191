"""Stamps tell a save from another file at the same path."""

import os
import shutil

from zrun.agent.host.file_stamps import stamp_paths


def stamp(path):
    return stamp_paths([], [str(path)])[str(path)]


def test_only_the_same_version_has_the_same_stamp(tmp_path):
    save = tmp_path / "save"
    (save / "shards").mkdir(parents=True)
    weights = save / "shards" / "0.pt"
    weights.write_bytes(b"1234")
    before = [stamp(save), stamp(weights)]
    assert all(before)
    assert stamp(shutil.copytree(save, tmp_path / "copy")) == before[0]
    os.utime(weights, (1, 1))
    assert not {stamp(save), stamp(weights)} & set(before)


def test_a_missing_or_empty_save_has_no_stamp(tmp_path):
    assert (stamp(tmp_path / "none"), stamp(tmp_path)) == ("", "")
    stamps = stamp_paths([str(tmp_path), str(tmp_path / "none")], [])
    assert [bool(text) for text in stamps.values()] == [True, False]


def test_copies_of_a_script_are_told_apart_by_their_content(tmp_path):
    scripts = [tmp_path / name for name in "abc"]
    for age, (script, text) in enumerate(zip(scripts, ["lr = 1", "lr = 1", "lr = 2"], strict=True)):
        script.write_text(text)
        os.utime(script, (age, age))
    original, copy, edited = stamp_paths(map(str, scripts), ()).values()
    assert original == copy != edited
