"""The retry of a run file's failed write, and the saves that verdict.json names."""

import pytest

from zrun.coordinator.jobs.run_files import RunFiles
from zrun.coordinator.jobs.writer import FileWriter
from zrun.core.release import stamp
from zrun.core.run_dir import RunFolder
from zrun.core.strings.redact import Redactor


class WriterThatFailsOnce:
    def __init__(self):
        self.has_failed = False
        self.contents = None

    def put(self, root, path, value, lost):
        if self.has_failed:
            self.contents = value()
        else:
            self.has_failed = True
            lost()


@pytest.mark.parametrize("states", [["RUNNING"], ["RUNNING", "SUCCEEDED"]])
def test_the_file_ends_with_the_newest_contents(tmp_path, states):
    writer = WriterThatFailsOnce()
    verdicts = ({"state": state} for state in states)
    files = RunFiles(RunFolder(tmp_path), writer, Redactor({}), None, lambda: next(verdicts))
    for _ in states:
        files.write_verdict()

    files.retry_failed_writes()
    assert writer.contents == stamp({"state": states[-1]})


@pytest.mark.parametrize("is_embedded", [True, False])
def test_a_final_verdict_names_no_save_that_is_known_to_be_deleted(tmp_path, is_embedded):
    folder = RunFolder(tmp_path)
    if is_embedded:
        folder.journal.touch()
    (tmp_path / "kept.pt").touch()
    kept, deleted, unmounted = ({"path": str(tmp_path / name)} for name in ("kept.pt", "deleted.pt", "a/b/c.pt"))
    verdict = {"state": "FAILED", "saved": kept, "script_checkpoint": deleted, "resume_point": unmounted}
    writer = FileWriter(None)
    files = RunFiles(folder, writer, Redactor({}), None, lambda: verdict)
    files.write_verdict()
    writer.close()
    assert files.read_verdict() == stamp(verdict) | {"script_checkpoint": None if is_embedded else deleted}
