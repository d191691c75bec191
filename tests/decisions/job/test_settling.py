"""How long the job waits for more evidence after a rank fails."""

from tests.decisions.playbook import After, ended, gives, heard, opens, raised, records, running, spec_of

TRACE = 'Traceback (most recent call last):\n  File "train.py", line 10\nValueError: bad sample\n'
CLOSED = "[pair.cc:553] Connection closed by peer [127.0.0.1]:1234"


def test_a_reported_exception_is_settled_without_waiting() -> None:
    play = running(spec_of(2), "ab")
    play >> ended("a", 1, raised(1, traceback=TRACE)) << opens("crash", "ValueError")
    play << records("cause-certain") << gives("a", collects=1) << gives("b", collects=1)
    play >> heard("a", "failed", 1, settled=False)
    play >> After(0.25)
    play >> After(0.1) << gives("a", ends="kill") << gives("b", ends="kill")
    play.done()


def test_an_error_that_only_mentions_a_peer_waits_a_second() -> None:
    play = running(spec_of(2), "ab")
    echo = raised(0, "RuntimeError", message=CLOSED, traceback=TRACE, collective="all_reduce #3")
    play >> ended("a", 1, echo) << opens("crash", "a rank lost contact with a peer")
    play << gives("a", collects=1) << gives("b", collects=1)
    play >> heard("a", "failed", 1, settled=False)
    play >> After(0.9)
    play >> After(0.2) << gives("a", ends="kill") << gives("b", ends="kill")
    play.done()


def test_a_root_cause_after_its_secondary_failure_shortens_the_wait() -> None:
    play = running(spec_of(2), "ab")
    echo = raised(0, "RuntimeError", message=CLOSED, traceback=TRACE, collective="all_reduce #3")
    play.given(ended("a", 1, echo), heard("a", "failed", 1, settled=False), After(0.2))
    play >> ended("b", 1, raised(2, node="b", at=0.5, traceback=TRACE)) << records("cause-certain")
    play.given(heard("b", "failed", 1, settled=False))
    play >> After(0.25)
    play >> After(0.1) << gives("a", ends="kill") << gives("b", ends="kill")
    job = play.done()
    assert job.open_incident is not None
    assert job.open_incident.verdict is not None
    assert job.open_incident.verdict.rank == 2
