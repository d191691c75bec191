"""A script that loads for so long that it counts as started is still not retried for an error in its imports."""

import pytest
from tests.decisions.playbook import Playbook, fails, heard, raised, submitted

from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.decisions.events import AttemptStarted

EARLY = {"step": None, "phase": "setup"}
IMPORTING = 'Traceback (most recent call last):\n  File "train.py", line 3, in <module>\n    from lib import kernels\n'
USAGE = ["usage: train.py [-h]", "train.py: error: unrecognized arguments: --rate"]


@pytest.mark.parametrize(
    ("failure", "retried"),
    [
        (lambda rank: raised(rank, "ModuleNotFoundError", **EARLY), False),
        (lambda rank: raised(rank, "OSError", traceback=IMPORTING, **EARLY), False),
        (lambda rank: Failure(rank, "a", FailureKind.EXITED, 1.0, exit_code=2, last_lines=USAGE), False),
        (lambda rank: raised(rank, "ConnectionError", **EARLY), True),
    ],
    ids=["missing module", "broken library", "bad argument", "work without steps"],
)
def test_an_error_after_a_slow_start(failure, retried):
    play = Playbook()
    play.given(submitted(play.spec), heard("a"), heard("a", "running", 1))
    job = fails(play.given(AttemptStarted(1, 0, None)), 1, failure(0), failure(1)).done()
    assert job.has_ended is not retried, job.reason
