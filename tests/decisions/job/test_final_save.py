"""A stop with a deadline saves only if the measured times allow it."""

import pytest
from tests.decisions.playbook import After, asks, heard, running
from tests.support.decisions.snapshots import HELD, WRITTEN

from zrun.core.states import JobState
from zrun.decisions.events import Command
from zrun.decisions.final_save import SaveTimes
from zrun.launch.stop_requests import describe
from zrun.wire.order import End

TOO_SLOW = Command("save_too_slow", options={"why": "too slow"})


@pytest.mark.parametrize(
    ("times", "expected"),
    [
        pytest.param(SaveTimes(5, 15, 14), False, id="fits"),
        pytest.param(SaveTimes(10, 15, 14), True, id="only-the-snapshot-fits"),
        pytest.param(SaveTimes(10, 15, 14, further_steps=0), False, id="in-the-last-step"),
        pytest.param(SaveTimes(20, 0), True, id="never-saved"),
        pytest.param(SaveTimes(1, 40, 2), True, id="slow-capture"),
        pytest.param(SaveTimes(60, 25, 24), True, id="neither-fits"),
        pytest.param(SaveTimes(1, 40, 39), False, id="the-writers-start-makes-it-slower-still"),
    ],
)
def test_the_snapshot_is_chosen_if_it_has_the_better_chance_within_30_s(times, expected):
    assert times.calls_for_snapshot(30.0) is expected


@pytest.mark.parametrize(("command", "state"), [("stop", JobState.STOPPED), ("preempt", JobState.PREEMPTED)])
def test_the_ranks_are_killed_at_once_and_the_verdict_says_why(command, state):
    play = running().given(asks(command))
    ending = play.job.nodes["a"].order.ending
    play.given(Command(command, options={"killed_in_s": 30.0}))
    assert play.job.nodes["a"].order.ending == ending, "the scheduler enforces its own deadline"
    assert play.given(TOO_SLOW).job.nodes["a"].order.ending.how is End.KILL

    job = play.given(heard("a", "idle", 1, snapshot=HELD), After(20), heard("a", "idle", 1, persisted=WRITTEN)).done()
    assert job.state is state
    assert "; too slow; no final checkpoint was saved, but the snapshot of step 60" in job.reason


def test_ranks_that_have_reached_the_stop_step_are_left_to_finish():
    play = running().given(asks("preempt", 30.0), heard("a", "stopping", 1, stopped_at=61), TOO_SLOW)
    assert play.job.nodes["a"].order.ending.how is End.SAVE


@pytest.mark.parametrize(
    ("body", "grace_s", "times", "expected"),
    [
        ({}, 600, SaveTimes(10, 0), "stopping after a save"),
        ({"killed_in_s": 30}, 600, SaveTimes(5, 15), "stopping after a save"),
        ({"killed_in_s": 30}, 600, SaveTimes(5, 25), "stopping: the 30 s left may not be enough for a save"),
        ({"killed_in_s": 30}, 600, SaveTimes(5, 0), "stopping: the 30 s left may not be enough for a save"),
        ({}, 20, SaveTimes(5, 15), "stopping: the 20 s left may not be enough for a save"),
    ],
)
def test_a_save_is_promised_only_if_it_fits(body, grace_s, times, expected):
    assert describe(("stop", body), times, grace_s) == expected


@pytest.mark.parametrize(("has_script_saved", "first_action"), [(True, "waiting for a save"), (False, "sending")])
def test_a_signal_that_may_be_held_back_is_not_announced_as_sent(has_script_saved, first_action):
    plan = describe(("preempt", {}), None, 30.0, has_script_saved=has_script_saved)
    assert plan.startswith(f"preempting: {first_action}")


@pytest.mark.parametrize(
    ("times", "waited_s", "expected"),
    [
        pytest.param(SaveTimes(17, 1, 1), 0, True, id="long-steps"),
        pytest.param(SaveTimes(1, 1, 1), 0, False, id="short-steps"),
        pytest.param(SaveTimes(1, 1, 1), 12, True, id="held-up-by-an-evaluation"),
        pytest.param(SaveTimes(17, 80, 76), 0, False, id="two-writes-would-delay-each-other"),
    ],
)
def test_without_a_deadline_the_snapshot_goes_first_if_that_is_sooner(times, waited_s, expected):
    assert times.is_far_off(waited_s) is expected


@pytest.mark.parametrize(
    ("command", "expected"),
    [("save_far_off", (End.SAVE, True)), ("save_too_slow", (End.KILL, True)), ("stop_now", (End.KILL, False))],
)
def test_the_write_need_not_wait_for_the_ranks(command, expected):
    play = running().given(asks("preempt"))
    assert not play.job.nodes["a"].order.persist_early
    order = play.given(Command(command)).job.nodes["a"].order
    assert (order.ending.how, order.persist_early) == expected


def test_a_second_request_does_not_restart_the_grace_period():
    play = running().given(asks("preempt", 30.0), After(25), asks("stop"), After(9))
    assert play.job.nodes["a"].order.ending.how is End.SAVE
    assert play.given(After(2)).job.nodes["a"].order.ending.how is End.KILL
