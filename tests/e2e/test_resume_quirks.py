"""Scripts with a resume option, as public programs write them: zrun resumes them, or says what is wrong."""

import pytest
from tests.e2e.conftest import SCRIPTS

pytestmark = [pytest.mark.extended, pytest.mark.long]
SCRIPT = SCRIPTS / "unedited/resume_quirks.py"


@pytest.mark.parametrize(
    ("arguments", "attempts"), [("empty-step side-file --resume job.yaml", 2), ("keyword", 4), ("namespace", 2)]
)
def test_the_script_gets_its_checkpoint_and_is_verified(make_job, arguments, attempts):
    job = make_job(f"{SCRIPT} {arguments}", nproc=1)
    assert job.run() == 0, job.story()
    last = job.verdict["attempts"][-1]
    assert (last["attempt"], last["resumed_step"], last["completed_step"]) == (attempts, 10, 20)
    assert last["resume_checks"] == {"weights": True, "optimizer": True, "data": True}
    assert job.verdict["resume_risks"] == []


def test_a_restart_that_has_lost_its_optimizer_stops(make_job):
    job = make_job(f"{SCRIPT} forgetful", nproc=1)
    assert job.run() == 100, job.story()
    assert "without the optimizer's state" in job.verdict["reason"]


def test_what_a_resume_has_lost_is_named(make_job):
    job = make_job(f"{SCRIPT} forgetful", nproc=1, restart="max_restarts: 3")
    assert job.run() == 0, job.story()
    assert {risk["code"]: risk["what"].removeprefix("after the resume, ") for risk in job.verdict["resume_risks"]} == {
        "optimizer-differs": "the optimizer's momentum or other state was reset",
        "learning-rate-differs": "the learning rate is 0.01 instead of 0.0025",
        "batch-differs": "step 11 got other samples than before",
    }
    assert ", verified" not in job.output()


def test_the_job_ends_with_its_checkpoint_if_the_script_fails_after_opening_it(make_job):
    job = make_job(f"{SCRIPT} broken", nproc=1)
    assert job.run() == 100, job.story()
    assert "resume_quirks.py:" in job.verdict["hint"]
    assert "KeyError" in job.verdict["reason"]
    assert "bootstrap.py" not in job.output()
    assert [one["completed_step"] for one in job.verdict["attempts"][1:]] == [None] * 2


def test_a_rerun_of_a_script_without_steps_names_its_database(make_job, tmp_path):
    (tmp_path / "score.py").write_text("""
import os, sqlite3, time
from pathlib import Path
database = sqlite3.connect("scores.db", isolation_level=None)
database.execute("create table if not exists scores (sample integer)")
if os.environ["ZRUN_ATTEMPT"] == "1":
    while not any("scores.db" in path.read_text() for path in Path(os.environ["ZRUN_RUN_DIR"]).glob("*/saved-work*")):
        time.sleep(0.05)
    os.kill(os.getpid(), 9)
""")
    job = make_job(str(tmp_path / "score.py"), nproc=1)
    assert job.run() == 0, job.story()
    assert "may write the same rows to scores.db again" in job.output()
