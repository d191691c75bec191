"""versions.json, spelled out as release 0.11.0 writes it."""

from zrun.core.run_dir import RunFolder
from zrun.wire import versions

STORED = (
    '{"attempt":2,"python":"3.11.9","executable":"/env/bin/python","packages":{"torch":"2.6.0"},'
    '"git":{"root":"/code","commit":"5a87beb4a5a87beb4a5a87beb4a5a87beb4a5a87","modified":true},"release":"0.11.0"}'
)


def test_the_record_is_read_and_written_as_stored(tmp_path):
    path = tmp_path / "node-a" / "attempt-2" / "versions.json"
    path.parent.mkdir(parents=True)
    path.write_text(STORED)
    [record] = versions.read_changes(RunFolder(tmp_path))
    assert (record.attempt, record.packages, record.git.modified) == (2, {"torch": "2.6.0"}, True)

    path.unlink()
    versions.write(versions.locate(RunFolder(tmp_path), "a", 2), record)
    assert path.read_text() == STORED
