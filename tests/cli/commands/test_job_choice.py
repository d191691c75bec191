"""A command without JOB takes the newest job, and says so if several are live."""

import fcntl
from contextlib import ExitStack

import pytest

from zrun.cli.main import main
from zrun.client import registry

CHOICE = "zrun: chose your newest job, new-0000bb; other live jobs: old-0000aa\n"


@pytest.fixture
def make_live(make_run):
    with ExitStack() as locks:

        def make(job):
            folder = make_run(job, state="RUNNING")
            fcntl.flock(locks.enter_context(folder.supervisor_lock.open("w")), fcntl.LOCK_EX)
            return folder

        yield make


@pytest.mark.parametrize("command", ["status", "status --json", "logs", "incidents", "restart", "ckpt ls"])
def test_the_choice_among_live_jobs_is_named(make_live, capsys, command):
    make_live("old-0000aa")
    make_live("new-0000bb")
    main(command.split())
    output = capsys.readouterr()
    assert output.err.startswith(CHOICE)
    assert (output.out + output.err).count("chose") == 1
    main([*command.split(), "new-0000bb"])
    assert "chose" not in capsys.readouterr().err


@pytest.mark.parametrize("state", ["SUCCEEDED", "RUNNING"], ids=["finished", "interrupted"])
def test_a_single_live_job_is_no_choice(make_run, make_live, capsys, state):
    make_run("old-0000aa", state=state)
    make_live("new-0000bb")
    main(["status"])
    assert "chose" not in capsys.readouterr().err


def test_a_command_and_its_launch_are_one_job(make_live, capsys):
    make_live("old-0000aa")
    registry.register("new-0000bb", "new", make_live("new-0000bb").root, host="old-0000aa")
    main(["status"])
    assert "chose" not in capsys.readouterr().err
