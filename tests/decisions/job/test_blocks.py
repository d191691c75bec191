"""The coordinator tells all nodes what any of them does in the script's own cleanup."""

import pytest
from tests.decisions.playbook import After, asks, ended, heard, raised, running, silent, spec_of, suspects

from zrun.spec.job import Torchrun
from zrun.wire.blocks import BlockStatus
from zrun.wire.order import End

WAITS = BlockStatus(in_block=True, all_in_blocks=True)
SAVES = BlockStatus(in_block=True, all_in_blocks=True, proceeds=True, works=True, saves=True)


def failed():
    play = running(spec_of(2), "ab")
    return play.given(ended("b", 1, raised(2, node="b")), heard("b", "failed", 1, blocks=SAVES), After(2))


def order(play, node="a"):
    return play.job.nodes[node].order


def test_each_node_gets_the_status_of_the_whole_job():
    play = failed()
    assert order(play).blocks == BlockStatus(in_block=True, proceeds=True, works=True, saves=True)
    assert play.job.reason.endswith("to finish the script's cleanup")
    play.given(heard("a", "failed", 1, blocks=WAITS))
    assert order(play).blocks == order(play, "b").blocks == SAVES
    play.given(heard("b", "idle", 1))
    assert order(play).blocks == BlockStatus(in_block=True)
    play.given(heard("a", "idle", 1, cleanup_cut="it was idle"), After(10))
    assert (play.done().attempt, play.job.attempts[0].cleanup_cut) == (2, "it was idle")


def test_the_order_to_end_names_the_blamed_rank():
    assert order(failed()).ending.blamed == (2,)


def test_the_save_of_a_lost_node_holds_nobody():
    play = failed().given(silent("b"))
    assert (order(play).ending.how, order(play).blocks) == (End.KILL, None)


@pytest.mark.parametrize(("request_name", "save_s"), [("stop", 120), ("preempt", 600), ("stop_now", 0)])
def test_a_stop_meanwhile_gives_the_save_its_grace_period(request_name, save_s):
    sent = order(failed().given(asks(request_name))).ending
    assert (sent.how, sent.keep, sent.save_s) == (End.KILL, False, save_s)


@pytest.mark.parametrize(("second", "save_s"), [("stop", 600), ("stop_now", 0)])
def test_only_an_immediate_stop_takes_that_time_back(second, save_s):
    assert order(failed().given(asks("preempt"), asks(second))).ending.save_s == save_s


@pytest.mark.parametrize(
    ("stop", "how"), [(asks("stop", signal="INT"), End.SAVE), (asks("stop"), End.KILL), (asks("preempt"), End.KILL)]
)
def test_only_after_ctrl_c_does_a_save_outlast_the_grace_period(stop, how):
    play = running(spec_of(2), "ab").given(stop, heard("b", "stopping", 1, blocks=BlockStatus(saves=True)), After(1000))
    assert order(play).ending.how == how
    assert order(play.given(heard("b", "stopping", 1), After(6))).ending.how == End.KILL


PYTHON = spec_of(once_per_node=True, torchrun=Torchrun())
AT_TERMINAL = asks("stop", signal="INT", at_terminal=True)
WORKS = heard("a", "stopping", 1, blocks=BlockStatus(works=True))


@pytest.mark.parametrize(
    ("spec", "stop", "is_spared"),
    [
        pytest.param(PYTHON, AT_TERMINAL, True, id="python"),
        pytest.param(PYTHON, asks("stop", signal="INT"), False, id="no terminal"),
        pytest.param(spec_of(torchrun=Torchrun()), AT_TERMINAL, False, id="torchrun"),
        pytest.param(
            spec_of(once_per_node=True, torchrun=Torchrun(taken_over=True)), AT_TERMINAL, False, id="accelerate launch"
        ),
    ],
)
def test_work_outlasts_the_grace_period_only_where_the_bare_command_has_no_limit(spec, stop, is_spared):
    play = running(spec).given(stop, WORKS, After(1000))
    assert (order(play).ending.how, order(play).ending.spares_work) == (End.SAVE if is_spared else End.KILL, is_spared)
    assert order(play.given(heard("a", "stopping", 1), After(6))).ending.how == End.KILL


@pytest.mark.parametrize("request_name", ["stop", "preempt", "stop_now"])
def test_any_further_request_ends_that_wait(request_name):
    play = running(PYTHON).given(AT_TERMINAL, WORKS, After(1000), asks(request_name))
    assert not order(play).ending.spares_work
    assert order(play.given(After(6))).ending.how == End.KILL


@pytest.mark.parametrize(("provable", "how"), [(False, End.SAVE), (True, End.KILL)])
def test_only_a_proved_hang_ends_a_handler_that_has_lately_worked(provable, how):
    play = running(PYTHON).given(suspects(1), AT_TERMINAL, WORKS, After(100))
    assert order(play.given(suspects(1, provable=provable), After(100))).ending.how == how
