"""The agent polls when a wait ends, and not at the next turn of its loop."""

import math

import pytest
from tests.support.agent.node_machine import Play, exited

from zrun.agent.decisions.events import TimeUp
from zrun.agent.decisions.pace import next_poll_at
from zrun.agent.decisions.state import KILLED_SETTLE_S, MIN_SETTLE_S


@pytest.mark.parametrize(
    ("fault", "wait_s"), [(exited(0, signal="SIGKILL"), KILLED_SETTLE_S), (exited(0, 1), MIN_SETTLE_S)]
)
def test_failures_are_settled_exactly_when_their_wait_ends(fault, wait_s):
    play = Play().running()
    play.say(fault)
    state = play.machine.state
    failed_at = state.now
    while not state.are_failures_settled:
        play.machine.handle(TimeUp(), next_poll_at(state, None, polled_at=state.now))

    assert state.now == failed_at + wait_s
    assert next_poll_at(state, None, polled_at=state.now) == math.inf


@pytest.mark.parametrize(("deadline", "poll_at"), [(None, math.inf), (20.01, 20.01), (20.0, math.inf), (5.0, math.inf)])
def test_a_deadline_needs_one_poll_and_cannot_make_the_loop_spin(deadline, poll_at):
    assert next_poll_at(Play().running().machine.state, deadline, polled_at=20.0) == poll_at
