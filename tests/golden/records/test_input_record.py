"""The record of a job's modules and settings files, spelled out as release 0.11.0 writes it."""

import hashlib
import json

import pytest

from zrun.restart.edits import copies, obstacles, record
from zrun.restart.edits.comparison import InputChanges, find_changes


def test_the_record_names_what_was_read_and_written(tmp_path):
    digest = hashlib.sha256(b"a: 1\n").hexdigest()
    names = ("same.yaml", "edited.yaml", "written.yaml", "deleted.yaml", "temporary.yaml")
    same, edited, written, deleted, temporary = (str(tmp_path / name) for name in names)
    read = {"event": "read", "size": 5, "digest": digest, "tree": "", "place": 0}
    entries = [
        {"event": "started", "edited": [], "at": 1700000000.5},
        *({**read, "file": file, "is_new": False} for file in (same, edited, written, deleted)),
        {**read, "file": temporary, "is_new": True},
        {"event": "written", "file": written},
    ]
    lines = [json.dumps({**entry, "attempt": 1, "requested": 1, "release": "0.11.0"}) for entry in entries]
    (tmp_path / "node-a").mkdir()
    (tmp_path / "node-a/inputs.jsonl").write_text("\n".join([*lines, '{"event": "re']))
    for name, text in zip(names, ("a: 1\n", "a: 2\n", "a: 2\n"), strict=False):
        (tmp_path / name).write_text(text)

    assert find_changes(record.read_all(tmp_path), 1, "node-a", 0) == InputChanges(
        [edited], [deleted], written={written}
    )


@pytest.mark.parametrize(
    ("obstacle", "reason"),
    [
        ({"event": "offered", "place": 0}, ""),
        ({"event": "used", "file": "FILE"}, "loads model.py by its path"),
        ({"event": "opened", "file": "FILE.xml"}, "model.py.xml has changed too"),
        ({"event": "ran", "program": "make"}, "starts make"),
    ],
)
def test_it_names_the_copy_of_a_module_and_what_keeps_that_from_running(tmp_path, obstacle, reason):
    file = tmp_path / "model.py"
    digest = hashlib.sha256(b"a = 1\n").hexdigest()
    started = {"event": "started", "edited": [], "at": 1700000000.5, "served": {}, "runs_launched": False}
    read = {"event": "read", "file": "FILE", "size": 6, "digest": digest, "tree": "", "is_new": False}
    entries = [started | {"request": 1, "place": 0}, read | {"module": "model", "place": 0}, obstacle]
    lines = (json.dumps({**entry, "attempt": 1, "requested": 1, "release": "0.11.0"}) + "\n" for entry in entries)
    for folder in ("node-a", "modules-1"):
        (tmp_path / folder).mkdir()
    (tmp_path / "node-a/inputs.jsonl").write_text("".join(lines).replace("FILE", str(file)))
    (tmp_path / "modules-1" / digest).write_text("a = 1\n")
    file.write_text("a = 2\n")
    (tmp_path / "model.py.xml").write_text("<a/>")

    stored = record.read_all(tmp_path)
    changes = find_changes(stored, 1, "node-a", 0)
    if reason:
        with pytest.raises(obstacles.NotServableError, match=reason):
            obstacles.choose_digests(changes, stored, 1)
    else:
        digests = obstacles.choose_digests(changes, stored, 1)
        assert obstacles.load_texts(copies.locate(tmp_path, 1), digests) == {str(file): b"a = 1\n"}
