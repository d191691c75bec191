"""In front of a command, an exit status ends the job and is passed on. Everywhere else it is a crash."""

import json

import pytest
from msgspec.structs import replace
from tests.decisions.playbook import fails, killed, raised, running

from zrun.cli.output.verdict import command_exit_status, format_verdict
from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.decisions.views.decoding import decode_status
from zrun.decisions.views.status import job_view
from zrun.spec.job import JobSpec, Restart, Rule, Torchrun

COMMAND = JobSpec("gpt2", ["train.py"], nproc_per_node=1, once_per_node=True, torchrun=Torchrun())
EXIT = Failure(0, "a", FailureKind.EXITED, 1.0, exit_code=3, step=20)


def status_of(play):
    return decode_status(json.loads(json.dumps(job_view(play.job, play.now, {}))))


@pytest.mark.parametrize("spec", [COMMAND, replace(COMMAND, observe=True)])
def test_the_status_is_passed_on_and_no_view_calls_it_a_crash(spec):
    play = fails(running(spec), 1, EXIT, step=20)
    assert (play.job.state, play.job.attempt) == ("FAILED", 1)
    status = status_of(play)
    assert command_exit_status(status) == 3
    lines = format_verdict(status, "/runs/gpt2")
    assert lines[0].endswith(": the command exited with status 3")
    assert "crash" not in "".join([*lines, status["reason"], *status["incidents"][0]["because"]])


@pytest.mark.parametrize(
    ("spec", "failure"),
    [
        (COMMAND, raised(0)),
        (COMMAND, killed(0)),
        (replace(COMMAND, torchrun=Torchrun(taken_over=True)), EXIT),
        (replace(COMMAND, torchrun=None), EXIT),
        (replace(COMMAND, once_per_node=False), EXIT),
        (replace(COMMAND, restart=Restart(rules=[Rule(do="restart", exit_code=3)])), EXIT),
    ],
    ids=["exception", "signal", "launch", "job file", "torchrun form", "rule"],
)
def test_anything_else_is_restarted(spec, failure):
    play = fails(running(spec), 1, failure, step=20)
    assert (play.job.attempt, play.job.incidents[0].fault) == (2, "crash")
