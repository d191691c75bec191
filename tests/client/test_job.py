"""The Python client and `zrun save`, against a scripted coordinator."""

import pytest

from zrun.cli.main import main
from zrun.client import Job, JobState, WaitTimeoutError, ZrunError, submit

OLD = {"step": 4, "tier": "disk"}


def test_status_logs_stop_and_wait(make_run, coordinator, write_log):
    fake = coordinator(make_run("gpt2-0000aa"))
    write_log(fake.folder, 1, 0, ["first"])
    write_log(fake.folder, 2, 1, ["second"])
    job = Job.find("gpt2")
    with pytest.raises(WaitTimeoutError) as raised:
        job.wait(timeout=0)
    assert (raised.value.status.step, raised.value.status.exit_code) == (5, None)
    assert [(line.text, line.rank, line.attempt) for line in job.logs()] == [("second", 1, 2)]
    assert [line.text for line in job.logs(attempt="all", ranks=[0])] == ["first"]
    fake.on_told = lambda _: fake.finish("STOPPED")
    assert job.stop(now=True)
    assert (job.wait().state, job.wait().exit_code) == (JobState.STOPPED, 103)
    assert not job.stop()
    assert fake.told == [("stop", {"now": True})]


@pytest.mark.parametrize(
    ("before", "after", "code", "message"),
    [
        ({}, {"checkpoints": [OLD, {"step": 7, "tier": "disk"}]}, 0, "saved step 7"),
        ({}, {"checkpoints": [OLD, {"step": 7, "tier": "memory"}]}, 101, "has not saved"),
        ({"step": 90}, {"checkpoints": [OLD, {"step": 50, "tier": "disk"}]}, 101, "has not saved"),
        ({}, {"save_failures": [{"step": 7, "error": "disk full"}]}, 1, "step 7 failed: disk full"),
        ({}, {"attempt": 2}, 1, "attempt 1 ended before it saved"),
        ({}, {"attempt": 2, "checkpoints": [{"step": 7, "tier": "disk", "attempt": 2}]}, 1, "ended before it saved"),
        ({"state": "STARTING"}, {}, 2, "while it is STARTING"),
        ({"nodes": [{"ranks": [{"can_save": False}]}]}, {}, 2, "cannot save on request"),
    ],
)
def test_save_succeeds_only_with_a_new_checkpoint(make_run, coordinator, capsys, before, after, code, message):
    fake = coordinator(make_run("gpt2-0000aa"), checkpoints=[OLD], **before)
    fake.on_told = lambda _: fake.status.update(after)
    assert main(["save", "--timeout", "0s"]) == code
    assert message in capsys.readouterr().err


def test_submit_raises_the_problems_of_the_job_file(tmp_path):
    (tmp_path / "job.yaml").write_text("name: toy\nrun: train.py\nnonsense: 1\n")
    with pytest.raises(ZrunError, match="nonsense") as raised:
        submit(tmp_path / "job.yaml")
    assert raised.value.exit_code == 2
