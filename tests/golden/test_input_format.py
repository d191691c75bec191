"""Format 2 of the input record, and the records of release 0.11.0 that it replaces."""

import json
import shutil
import tarfile
import zlib
from pathlib import Path

import pytest

from zrun.core.run_dir import RunFolder
from zrun.formats.inputs import record
from zrun.formats.inputs.comparison import find_changes, list_untrained
from zrun.formats.inputs.summary import InputSummary, NamedFiles, summarize
from zrun.migrations.input_records import read_inputs, store_converted

HERE = Path(__file__).parent
ARCHIVES = ["upgrade-edited", "failed-own-saves", "run-unedited-trainer", "command-stages"]


def test_format_2_has_the_sources_results_output_and_named_files():
    inputs = read_inputs(RunFolder(HERE / "inputs-2"))
    assert {file: digest[:8] for file, digest in inputs.sources.items()} == {
        "/project/train.py": "db77526d",
        "/project/model.py": "95d393bb",
        "/project/settings.json": "e8c628ed",
        "/project/data.txt": "9b71c268",
    }
    assert inputs.results == {"/project/log.txt"}
    assert inputs.output == "/project/out"
    data = {"e52a380d24e82f4e": "5:9b71c268cf258d56"}
    log = {"d7e60b33c666e6c4": "1:6b86b273ff34fce1"}
    assert inputs.named == NamedFiles(launch=2, at_launch=data | log, as_read=data, written=set(log))


@pytest.mark.parametrize("name", ARCHIVES)
def test_a_run_of_0_11_0_opens_whole(tmp_path, name):
    with tarfile.open(HERE / f"0.11.0/{name}.tar.xz") as archive:
        archive.extractall(tmp_path, [member for member in archive if member.isfile()], filter="data")
    old_records = list(tmp_path.rglob("audit/sources-0.json"))
    assert old_records
    for old_record in old_records:
        folder = RunFolder(old_record.parents[1])
        old = json.loads(old_record.read_text())
        del old["release"]
        expected = InputSummary(
            sources={file: digest for file, digest in old.items() if digest != "output"},
            results={flag.read_text() for flag in old_record.parent.glob("result-*")},
            output=next((file for file, digest in old.items() if digest == "output"), ""),
        )
        of_nodes = record.read_all(folder.root)
        assert read_inputs(folder) == expected
        assert not (folder.root / record.NAME).exists()

        store_converted(folder)
        stored = record.read_all(folder.root)
        store_converted(folder)
        shutil.rmtree(old_record.parent)
        assert record.read_all(folder.root) == stored
        assert [entry for entry in stored if entry["attempt"]] == of_nodes
        assert summarize(stored) == read_inputs(folder) == expected


def test_a_later_launch_replaces_the_samples_of_0_11_0_but_not_its_written_files(tmp_path):
    folder = RunFolder(tmp_path)
    (old := tmp_path / "audit/named-files").mkdir(parents=True)
    (old / "launch.json").write_text('{"samples": {"a": "1:a", "b": "1:b"}, "container": "c", "release": "0.11.0"}')
    (old / "a.read").write_text('{"sample": "2:a", "release": "0.11.0"}')
    (old / "b.written").write_text('{"release": "0.11.0"}')
    assert read_inputs(folder).named == NamedFiles(0, "c", {"a": "1:a", "b": "1:b"}, {"a": "2:a"}, {"b"})

    record.append(tmp_path, [record.outside_attempts(record.LAUNCHED, launch=1, samples={"a": "3:a"}, container="")])
    store_converted(folder)
    assert read_inputs(folder).named == NamedFiles(1, "", {"a": "3:a"}, {}, {"b"})


def test_an_empty_flag_of_0_4_0_marks_its_source_as_a_result(tmp_path):
    (audit := tmp_path / "audit").mkdir()
    (audit / "sources-0.json").write_text('{"/project/train.py": "1", "/project/progress.json": "2"}')
    (audit / f"result-{zlib.crc32(b'/project/progress.json'):08x}").touch()
    assert read_inputs(RunFolder(tmp_path)).unwritten_sources == {"/project/train.py": "1"}


def test_format_2_has_kept_contents_samples_data_sets_and_unaccepted_edits(tmp_path):
    settings, data, sample = (str(tmp_path / name) for name in ("a.yaml", "a.bin", "0.json"))
    digest = "37b128c59f1f5097f73f82691cb519f1f568667faab5ced1b4ab979d36837eae"
    read = {"event": "read", "size": 5, "tree": "", "place": 0, "is_new": False}
    entries = [
        {"event": "started", "at": 2.0, "began_at": 1.0, "edited": [], "unaccepted": [settings]},
        {**read, "file": settings, "digest": digest},
        {**read, "file": data, "digest": "5:0d3aed023148ffd2", "blocks": 4},
        {**read, "file": sample, "digest": digest},
        {"event": "data", "files": [sample]},
    ]
    (node := tmp_path / "node-a").mkdir()
    lines = [json.dumps({**entry, "attempt": 1, "requested": 1, "format": 2}) + "\n" for entry in entries]
    (node / "inputs.jsonl").write_text("".join(lines))
    (node / "input-contents").write_text(f"{digest} eAFLtFIw5AIAA54A9w==\n")
    Path(settings).write_text("a: 1  # a comment\n")
    stored = record.read_all(tmp_path)
    for content, changed in ((b"\0data", []), (b"\0else", [data])):
        Path(data).write_bytes(content)
        assert find_changes(tmp_path, stored, 1, node="node-a", place=0).files == changed
    assert list_untrained(stored) == {1}
    assert list_untrained([*stored, {"event": "trained", "requested": 1}]) == set()


def test_format_2_says_which_files_the_command_has_written(tmp_path):
    script = str(tmp_path / "generated.py")
    line = {"event": "read", "attempt": 1, "requested": 1, "format": 2, "file": script, "size": 5, "digest": "0" * 64}
    line |= {"tree": "", "place": 0, "is_new": False, "is_of_command": True}
    (node := tmp_path / "node-a").mkdir()
    (node / "inputs.jsonl").write_text(json.dumps(line) + "\n")
    stored = record.read_all(tmp_path)
    assert find_changes(tmp_path, stored, 1, node="node-a", place=0).deleted == [script]
    assert find_changes(tmp_path, stored, 1, node="node-a", place=0, has_late=False).deleted == []
