"""The coordinator tells all nodes what any of them does in the script's own cleanup."""

import pytest
from tests.decisions.playbook import After, asks, ended, heard, raised, running, silent, spec_of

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
