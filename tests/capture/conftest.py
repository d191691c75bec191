import pytest
from tests.capture.attempts import Job
from tests.worker.conftest import bare, cache, make_stage, stage

__all__ = ["bare", "cache", "make_stage", "stage"]


@pytest.fixture
def make_loop(tmp_path):
    """`make_loop(script, more_files, ...)`: a Job."""
    jobs = []

    def make(script, files=None, **options):
        jobs.append(Job(tmp_path / str(len(jobs)), {"train.py": script, **(files or {})}, **options))
        return jobs[-1]

    yield make
    for job in jobs:
        job.end()
