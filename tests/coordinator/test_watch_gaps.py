"""Time in which the coordinator or an agent does not run counts towards no stall, and teaches no limit."""

import pytest
from tests.support.coordinator.world import block, world

from zrun.core.ipc.heartbeat import Phase
from zrun.core.ipc.rows import RowFlag
from zrun.decisions.events import TimerFired
from zrun.decisions.transitions import TRAINING
from zrun.spec.job import Restart, Watchdog

__all__ = ["world"]

GAP_S = 50.0


def stalled(age_s, *, step=51, works=False, **more):
    flags = RowFlag.STOPS_AT_STEP | (RowFlag.ACTIVE if works else 0)
    return {
        "rows": block(step, flags=flags, progress_age_s=age_s, cpu_cores_used=0.0, state="S", **more),
        "session": True,
    }


def training(world, **spec):
    one = world(restart=Restart(), **spec)
    one.say()
    for step in (1, 2, 8, 30, 50):
        one.pass_time(1, report=stalled(0.0, step=step))
    return one


def stall(one, from_s, seconds, **more):
    """Return after how many seconds the attempt is ended, or None."""
    for second in range(1, seconds + 1):
        one.receive()
        one.pass_time(1, report=stalled(from_s + second, **more))
        if one.job.state.stage not in TRAINING:
            return second
    return None


def suspend_all(one, _age_s):
    one.now += GAP_S
    one.sweep.run()


def suspend_all_with_an_event_first(one, _age_s):
    one.now += GAP_S
    one.cluster.emit(one.job.id, TimerFired())


def suspend_all_with_a_report_under_way(one, age_s):
    one.now += GAP_S
    one.say(**stalled(age_s + 0.5))
    one.sweep.run()


def suspend_the_node(one, _age_s):
    for _ in range(round(GAP_S)):
        one.receive()
        one.pass_time(1)


SUSPENSIONS = [suspend_all, suspend_all_with_an_event_first, suspend_all_with_a_report_under_way, suspend_the_node]


@pytest.mark.parametrize("suspend", SUSPENSIONS)
@pytest.mark.parametrize("patience_s", [None, 30.0])
@pytest.mark.parametrize("before_s", [1, 15])
def test_a_hang_gets_the_rest_of_its_wait_after_a_suspension(world, suspend, patience_s, before_s):
    one = training(world, watchdog=Watchdog(patience_s=patience_s))
    assert stall(one, 0, before_s) is None
    suspend(one, before_s)
    assert before_s + stall(one, before_s + GAP_S, 700) == pytest.approx((patience_s or 600) + 1, abs=3)
    assert len(one.job.state.incidents) == 1


@pytest.mark.parametrize("suspend", SUSPENSIONS)
def test_a_pause_with_a_suspension_teaches_only_its_own_length(world, suspend):
    one = training(world)
    stall(one, 0, 10)
    suspend(one, 10)
    assert stall(one, 10 + GAP_S, 5) is None
    one.pass_time(2, report=stalled(0.0, step=52, step_s=15 + GAP_S))
    assert one.job.state.longest_pause_s == pytest.approx(16, abs=3)
    learned = one.job.watchdog_state.learned_timings
    assert max(learned.step_s, *learned.pauses_s, *learned.phases_s.values()) < 20


@pytest.mark.parametrize("step_after", [51, 54])
def test_a_step_with_a_suspension_is_not_learned(world, step_after):
    one = training(world)
    suspend_all(one, 0)
    one.pass_time(2, report=stalled(0.0, step=step_after, step_s=GAP_S))
    assert one.job.watchdog_state.learned_timings.step_s == pytest.approx(0.1)
    assert one.job.state.incidents == []


def test_an_evaluation_with_a_suspension_teaches_only_its_own_length(world):
    one = training(world)
    one.pass_time(1, report=stalled(0.0, phase=Phase.EVAL, phase_age_s=1.0))
    suspend_all(one, 0)
    one.pass_time(1, report=stalled(0.0, phase=Phase.EVAL, phase_age_s=2 + GAP_S))
    one.pass_time(1, report=stalled(0.0))
    assert one.job.watchdog_state.learned_timings.phases_s["eval"] < 6


def test_work_before_a_suspension_is_still_recent_after_it(world):
    one = training(world)
    assert stall(one, 0, 100, works=True) is None
    suspend_all(one, 100)
    assert stall(one, 100 + GAP_S, 700) == pytest.approx(599, abs=3)


def test_an_agent_whose_every_report_is_late_does_not_disarm_the_watchdog(world):
    one = training(world)
    for turn in range(1, 30 * 20):
        one.receive()
        one.pass_time(6)
        one.say(**stalled(6.0 * turn))
    assert one.job.state.incidents[0].suspicion is False


def test_a_single_node_that_is_silent_for_a_minute_is_lost_during_a_suspicion_too(world):
    one = training(world)
    stall(one, 0, 10)
    one.pass_time(65)
    assert one.job.event_summary.silent == {"n1"}
