"""Job views carry the journal's timestamps."""

from types import SimpleNamespace

from tests.decisions.playbook import raised, running, suspects
from tests.support.coordinator.world import block, world  # noqa: F401 - a fixture
from tests.support.decisions.hangs import stall

from zrun.cli.output.attempt_text import format_attempt
from zrun.coordinator.jobs.views import JobViews
from zrun.wire.report import Doing


def test_a_job_whose_only_suspicion_was_a_healthy_pause_has_a_verdict():
    play = running()
    play.given(stall(busy=True), suspects(1, cleared=True))
    series = SimpleNamespace(loss=None, save_time=SimpleNamespace(seconds={}))
    views = JobViews(play.job, 0.0, SimpleNamespace(nodes={}), None, None, series)
    assert len(play.job.incidents) == 1
    assert views.verdict()["incidents"] == []


def test_an_attempt_that_resumed_and_failed_before_its_first_step_names_its_starting_step(world):  # noqa: F811
    cluster = world()
    cluster.say()
    resumed = {"rows": block(1), "resumed_step": 40, "resumed_tier": "memory"}
    cluster.say(rows=block(1))
    assert cluster.say(**resumed) == [], "a thousand nodes would each journal this"
    cluster.say(doing=Doing.FAILED, failures=[raised(0, node="n1", step=None).to_dict()], **resumed)
    attempt = cluster.job.views.status()["attempts"][0]
    assert (attempt["resumed_step"], attempt["first_step"]) == (40, None)
    assert "from step 40 (memory)" in format_attempt(attempt)
