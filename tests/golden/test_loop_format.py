"""A loop that an earlier version has captured is resumed. Run this module to record a new format."""

import shutil
import tarfile
import tempfile
from pathlib import Path

import pytest
from tests.capture.attempts import KILLED, SAVED, Job

GOLDEN = Path(__file__).parent / "loop-1"
ARCHIVE = GOLDEN / "run.tar.xz"
LEDGER = Path("run/node-here/saved-work.jsonl")
FOLDER = "{folder}"
"""Stands for the job's folder in the ledger."""


def make_job(folder):
    return Job(folder, {"train.py": (GOLDEN / "train.txt").read_text()})


def resume(folder):
    job = make_job(folder)
    with tarfile.open(ARCHIVE) as archive:
        archive.extractall(job.work)
    ledger = job.work / LEDGER
    ledger.write_text(ledger.read_text().replace(FOLDER, str(job.work)))
    job.earlier_attempts = 1
    try:
        attempt = job.attempt()
    finally:
        job.end()
    assert attempt.code == 0, attempt.story()
    return attempt


@pytest.mark.long
@pytest.mark.older_python
def test_the_loop_continues_and_its_older_step_records_count_as_not_checked(tmp_path):
    attempt = resume(tmp_path)
    assert attempt.resumed_at == SAVED, attempt.story()
    assert attempt.risks == []
    assert "repeated step" not in attempt.err()


@pytest.mark.long
def test_another_python_starts_over_and_says_why(tmp_path):
    attempt = resume(tmp_path)
    assert attempt.resumed_at == 0, attempt.story()
    assert any("saved by Python 3.11" in risk for risk in attempt.risks)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as path:
        recorded = make_job(Path(path))
        recorded.attempt(KILLED)
        recorded.end()
        shutil.rmtree(recorded.attempts[0].shm)
        (recorded.work / LEDGER).write_text((recorded.work / LEDGER).read_text().replace(str(recorded.work), FOLDER))
        kept = [LEDGER, "run/checkpoints", "run/audit/steps-of-attempt-1", "log.txt"]
        with tarfile.open(ARCHIVE, "w:xz") as output:
            for name in kept:
                output.add(recorded.work / name, name)
