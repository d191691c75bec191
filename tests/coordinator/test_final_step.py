"""Every view of a job that has ended gives the same step."""

from tests.support.coordinator import world as kit

from zrun.coordinator.api.dashboard_feed import DashboardFeed
from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.core.states import JobState
from zrun.spec.job import Restart
from zrun.wire.report import Doing

world = kit.world


def test_a_job_that_failed_in_a_step_has_the_one_before_it(world):
    one = world(restart=Restart(max_restarts=0))
    one.say(doing=Doing.IDLE, attempt=0, seen=0)
    one.say(rows=kit.block(89), resumed_step=0)
    views = one.job.views
    assert views.status()["step"] == views.summary()["step"] == 89

    failures = [Failure(1, "n1", FailureKind.SIGNALED, 0.0, signal="SIGKILL", step=89, phase="step").to_dict()]
    one.say(doing=Doing.FAILED, rows=kit.block(89), resumed_step=0, failures=failures)
    one.pass_time(10, report={"doing": Doing.IDLE, "rows": kit.block(89), "failures": failures})
    assert one.job.state.state is JobState.FAILED
    shown = [views.status(), views.summary(), views.verdict(), DashboardFeed(one.cluster).now(one.job)]
    assert [view["step"] for view in shown] == [88, 88, 88, 88]
    assert [rank["step"] for rank in views.status()["nodes"][0]["ranks"]] == [89, 89]
