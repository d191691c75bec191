"""A resume risk reaches the console, the status and the verdict, even if the rank exits right after reporting it."""

import json

import pytest

SECRET = "correct-horse-battery"
SCRIPT = """
import os
from zrun.watch.rank.context import current_rank

try:
    current_rank().report_risk("example-risk", f"{os.environ['API_KEY']} is not saved", "save it")
finally:
    os._exit(0)
"""


@pytest.mark.extended
@pytest.mark.parametrize(("strict", "exit_code"), [("false", 0), ("true", 100)])
def test_a_risk_reported_just_before_exit(make_job, strict, exit_code):
    job = make_job("train.py", extra="secrets: [API_KEY]\n", env={"API_KEY": SECRET})
    (job.folder / "train.py").write_text(SCRIPT)
    assert job.run("--set", f"checkpoint.strict={strict}") == exit_code, job.story()
    (risk,) = job.verdict["resume_risks"]
    assert (risk["code"], risk["hint"], job.verdict["attempt"]) == ("example-risk", "save it", 1)
    assert json.loads(job.zrun("status", "--json").stdout)["resume_risks"] == [risk]
    assert f"  a resume may not be exact; resume risk [example-risk]: {risk['what']}\n" in job.zrun("status").stdout
    assert job.output().count("zrun: a resume may not be exact; resume risk [example-risk]") == 1
    assert SECRET not in job.output()
    assert [path for path in job.run_dir.rglob("*") if path.is_file() and SECRET.encode() in path.read_bytes()] == []
