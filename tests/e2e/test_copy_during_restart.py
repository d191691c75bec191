"""The copy at a fault is written while the next attempt sets up, and that attempt resumes from it."""

from tests.e2e.conftest import SCRIPTS


def test_a_copy_that_cannot_begin_before_the_next_set_up_is_restored(make_job):
    job = make_job(str(SCRIPTS / "gated_copy.py"), every=1000, memory="4 steps")
    assert job.run() == 0, job.story()
    _, second = job.verdict["attempts"]
    assert (second["resumed_from"]["tier"], second["resumed_from"]["step"]) == ("memory", 5), job.story()
