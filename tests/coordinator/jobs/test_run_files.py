"""The retry of a run file's failed write."""

import pytest

from zrun.coordinator.jobs.run_files import RunFiles
from zrun.core.run_dir import RunFolder
from zrun.core.strings.redact import Redactor


class WriterThatFailsOnce:
    def __init__(self):
        self.has_failed = False
        self.contents = None

    def put(self, root, path, value, lost):
        if self.has_failed:
            self.contents = value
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
    assert writer.contents == {"state": states[-1]}
