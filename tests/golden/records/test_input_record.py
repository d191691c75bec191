"""The record of a job's modules and settings files, spelled out as release 0.11.0 writes it."""

import hashlib
import json

from zrun.formats.inputs import record
from zrun.formats.inputs.comparison import InputChanges, find_changes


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
        {**read, "file": str(tmp_path / "sample.yaml"), "is_new": False},
        {**read, "file": str(tmp_path / "used-up.yaml"), "is_new": False, "is_late": True},
        {"event": "ignored", "file": str(tmp_path / "sample.yaml")},
    ]
    lines = [json.dumps({**entry, "attempt": 1, "requested": 1, "release": "0.11.0"}) for entry in entries]
    (tmp_path / "node-a").mkdir()
    (tmp_path / "node-a/inputs.jsonl").write_text("\n".join([*lines, '{"event": "re']))
    for name, text in zip(names, ("a: 1\n", "a: 2\n", "a: 2\n"), strict=False):
        (tmp_path / name).write_text(text)

    assert find_changes(tmp_path, record.read_all(tmp_path), 1, node="node-a", place=0) == InputChanges(
        [edited], [deleted], written={written}
    )


def test_the_record_has_what_was_written_back(tmp_path):
    same, edited, unfinished = (str(tmp_path / name) for name in ("same.yaml", "edited.yaml", "unfinished.yaml"))
    before, after = (
        {"size": 5, "digest": hashlib.sha256(text).hexdigest(), "tree": ""} for text in (b"a: 1\n", b"a: 2\n")
    )
    entries = [
        *(
            {"event": "read", "file": file, **before, "place": 0, "is_new": False}
            for file in (same, edited, unfinished)
        ),
        *({"event": "writing", "file": file, "pid": 7} for file in (same, edited, unfinished)),
        *({"event": "wrote", "file": file, "pid": 7, **after} for file in (same, edited)),
    ]
    lines = [json.dumps({**entry, "attempt": 1, "requested": 1, "release": "0.11.0"}) + "\n" for entry in entries]
    (tmp_path / "node-a").mkdir()
    (tmp_path / "node-a/inputs.jsonl").write_text("".join(lines))
    for name, text in (("same.yaml", "a: 2\n"), ("edited.yaml", "a: 3\n"), ("unfinished.yaml", "a:")):
        (tmp_path / name).write_text(text)

    assert find_changes(tmp_path, record.read_all(tmp_path), 1, node="node-a", place=0) == InputChanges([edited])
