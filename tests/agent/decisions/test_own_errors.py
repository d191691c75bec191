"""An error of zrun's in a step blames none of that step's data, which a repeat would have the job skip."""

import pytest
from tests.support.agent.node_machine import Play, exited

from zrun.agent.decisions import events as e

DATA = {"batch": "e0-s000003-0123abcd", "step_data": "samples 4, 5"}


@pytest.mark.parametrize(
    ("own_error", "blamed"),
    [(None, DATA), ({"where": "zrun.watch.steps.reads:1", "switch": None}, dict.fromkeys(DATA))],
    ids=["script", "zrun"],
)
def test_only_the_scripts_error_names_the_data(own_error, blamed):
    report = {"kind": "last-words", "final": True, "exception": "TypeError", "at": 900.0, "step": 3, **DATA}
    play = Play().running()
    play.say(e.RankEventRead(1, report | {"own_error": own_error}), exited(1, 1))
    failure = play.machine.state.failures()[0]
    assert {"batch": failure.batch, "step_data": failure.step_data} == blamed
    assert failure.own_error == own_error
