"""A headline's own command has the job's id, and the script's error stays as it was raised."""

from tests.decisions.playbook import fails, raised, running


def job_after(message):
    return fails(running(), 1, raised(0, "RuntimeError", message=message, step=5), step=4).job


def test_a_command_in_the_scripts_error_gets_no_id():
    assert "RuntimeError: try `zrun resume` (" in job_after("try `zrun resume`").incidents[0].headline


def test_the_pointer_after_a_long_error_has_the_id():
    job = job_after("see `zrun incidents` " * 60)
    headline = job.incidents[0].headline
    assert f" … [see `zrun incidents {job.job}`]" in headline
    assert headline.count(job.job) == 1
