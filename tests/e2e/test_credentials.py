"""A job's directory holds no credential, although its script gets one as an argument, and prints it."""

import pytest

pytestmark = pytest.mark.long

VALUE = "a-made-up-credential"
SCRIPT = """
import os, sys

print(sys.argv)
assert sys.argv[1:] == ["--hub_token", "-".join(["a", "made", "up", "credential"])]
if os.environ["ZRUN_ATTEMPT"] == "1":
    raise RuntimeError(sys.argv)
"""


def test_a_failed_and_a_resumed_job_leave_no_credential(make_job):
    job = make_job("train.py", nproc=1, restart="policy: never")
    (job.folder / "train.py").write_text(SCRIPT)

    def assert_clean():
        files = [path for path in job.run_dir.rglob("*") if path.is_file()]
        assert [path.name for path in files if path.name == "token" or VALUE.encode() in path.read_bytes()] == []

    assert job.run("--", "--hub_token", VALUE) == 100, job.story()
    assert VALUE not in job.output()
    assert_clean()
    resumed = job.zrun("resume", timeout=120)
    assert resumed.returncode == 0, resumed.stderr + job.story()
    assert_clean()
