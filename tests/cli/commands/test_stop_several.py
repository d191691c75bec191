"""`zrun stop` with several jobs."""

import json

import pytest

from zrun.cli.main import main
from zrun.client.job import Job
from zrun.core.errors import Exit, UnreachableError


@pytest.fixture
def stopped(make_run, monkeypatch):
    """The stops that were requested. The job `lost` does not answer."""
    requests = []

    def stop(job, *, now):
        if job.name == "lost":
            raise UnreachableError(f"{job.id}: no coordinator is alive")
        requests.append((job.id, now))
        return True

    for name in ("a", "lost", "b", "bystander"):
        make_run(f"{name}-0000aa", state="RUNNING")
    monkeypatch.setattr(Job, "stop", stop)
    return requests


def test_each_job_is_stopped_once(stopped, capsys):
    assert main(["stop", "a", "b", "a-0000aa", "--now", "--json"]) == 0
    assert stopped == [("a-0000aa", True), ("b-0000aa", True)]
    assert [status["job"] for status in json.loads(capsys.readouterr().out)] == ["a-0000aa", "b-0000aa"]


def test_a_wrong_argument_stops_nothing(stopped, capsys):
    assert main(["stop", "a", "typo"]) != 0
    assert (stopped, "'typo' not found" in capsys.readouterr().err) == ([], True)


def test_a_job_that_does_not_answer_spares_no_other(stopped, capsys):
    assert main(["stop", "a", "lost", "b"]) == UnreachableError.exit_code != Exit.DONE
    assert stopped == [("a-0000aa", False), ("b-0000aa", False)]
    assert "cannot stop lost-0000aa: no coordinator is alive" in capsys.readouterr().err
