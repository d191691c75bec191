"""placement.wait limits how long a restart waits for nodes."""

from tests.decisions.playbook import After, asks, heard, running, silent, spec_of

from zrun.core.states import JobState, ReasonCode
from zrun.spec.job import Placement


def short_of_a_node(wait_s):
    play = running(spec_of(2, placement=Placement(wait_s=wait_s)), "ab")
    return play.given(silent("b"), After(10), heard("a", "idle", 1), After(100))


def test_job_is_preempted_when_the_wait_expires():
    play = short_of_a_node(300)
    assert play.job.state == JobState.RECOVERING
    assert play.given(heard("a", "idle", 1), After(250)).job.state == JobState.PREEMPTED


def test_only_the_end_after_an_expired_wait_has_its_code():
    play = short_of_a_node(300).given(heard("a", "idle", 1), After(250))
    assert play.job.reason_code is ReasonCode.WAIT_EXPIRED
    job = play.given(asks("resume"), asks("preempt")).done()
    assert (job.state, job.reason_code) == (JobState.PREEMPTED, None)


def test_replacement_ends_the_wait():
    job = short_of_a_node(300).given(heard("c"), After(1000)).job
    assert (job.state, job.attempt) == (JobState.STARTING, 2)


def test_wait_is_unlimited_by_default():
    assert short_of_a_node(None).given(After(1e6)).job.state == JobState.RECOVERING
