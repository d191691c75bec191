"""Jobs whose set-up refuses the output folder of their earlier attempts."""

import pytest
from tests.e2e.conftest import SCRIPTS

pytestmark = pytest.mark.long
SCRIPT = SCRIPTS / "unedited/guarded_output.py"


def outputs(job):
    return sorted(str(path.relative_to(job.folder)) for path in job.folder.glob("results*/*"))


def test_the_job_resumes_and_its_earlier_saves_are_back(make_job):
    job = make_job(str(SCRIPT))
    assert job.run() == 0, job.story()
    attempts = [(one["outcome"], one["first_step"], one["resume_verified"]) for one in job.verdict["attempts"]]
    assert attempts[1][0] == "refused"
    assert attempts[2:] == [("finished", 6, True)]
    assert job.verdict["resume_risks"] == []
    assert outputs(job) == ["results/10.pt", "results/5.pt", "results/config.txt"]


def test_after_a_retry_that_fails_the_original_error_stands(make_job):
    job = make_job(f"{SCRIPT} --retry fails")
    assert job.run() == 100, job.story()
    assert "refusing to write into results" in job.verdict["reason"]
    assert job.output().count("to results.aside-") == 1
    assert outputs(job) == ["results/5.pt", "results/config.txt"]
    assert (job.folder / "results/config.txt").read_text() == "first"


def test_a_job_that_is_stopped_during_the_retry_gets_its_folder_back(make_job):
    job = make_job(f"{SCRIPT} --retry waits")
    job.start()
    job.until("the retry's set-up", lambda: len(list(job.folder.glob("results*/config.txt"))) == 2)
    job.zrun("stop", "--now")
    job.finish()
    assert outputs(job) == ["results/5.pt", "results/config.txt"], job.story()
