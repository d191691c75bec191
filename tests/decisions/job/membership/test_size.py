"""A job changes its size only if its saved work loads at the new size."""

import pytest
from tests.decisions.playbook import After, asks, committed, fails, heard, raised, running, silent, started

from zrun.decisions.events import ProtectionReported, ScriptSaved
from zrun.decisions.transitions import Stage
from zrun.spec.job import JobSpec, Placement
from zrun.wire.report import MemoryCopy, Protection, ScriptSave


def elastic(**more):
    return JobSpec(name="gpt2", run=["train.py"], nodes_min=1, nodes_max=2, nproc_per_node=2, **more)


def saved(attempt=1, ranks=4):
    return ScriptSaved(attempt, ScriptSave(100, "/out/checkpoint-100", obeys=True, ranks=ranks, expendable_steps=30))


def lose_a_node(*events, snapshot=None, **spec):
    play = running(elastic(**spec), nodes="ab").given(*events)
    return play.given(silent("b"), heard("a", "idle", 1, collected=1, snapshot=snapshot))


@pytest.mark.parametrize("own_saves", [[], [committed(1, 69)]], ids=["no state", "old state"])
def test_the_job_waits_for_a_node_and_says_why(own_saves):
    play = lose_a_node(*own_saves, saved())
    assert play.job.stage is Stage.RETRYING
    assert "waiting for 1 more node" in play.job.reason
    assert "the checkpoint of step 100 loads only on 4 ranks" in play.job.reason
    assert play.given(heard("c")).done().latest_attempt.nodes == ("a", "c")


def test_the_job_shrinks_if_something_recent_loads_at_any_size():
    assert lose_a_node(saved(ranks=0)).done().latest_attempt.nodes == ("a",)
    assert lose_a_node(committed(1, 70), saved()).done().latest_attempt.nodes == ("a",)
    assert lose_a_node(saved(), snapshot=MemoryCopy(95, 8)).done().latest_attempt.nodes == ("a",)


def test_the_job_waits_once_the_smaller_attempt_has_failed_to_resume():
    play = lose_a_node(committed(1, 70), saved()).given(heard("a", "running", 2))
    fails(play, 2, raised(0, "ZeRORuntimeException", step=0)).given(After(30))
    assert (play.job.stage, play.job.attempt) == (Stage.RETRYING, 2)
    assert play.given(heard("c")).done().latest_attempt.nodes == ("a", "c")


def test_the_job_grows_neither_at_such_a_save_nor_at_a_restart():
    play = lose_a_node().given(heard("a", "running", 2), started(2), heard("c"), saved(attempt=2, ranks=2))
    assert play.job.stage is Stage.RUNNING
    fails(play, 2, raised(0, step=105), step=104).given(After(30))
    assert (play.done().attempt, play.job.latest_attempt.nodes) == (3, ("a",))


def test_a_job_gives_up_an_allocation_that_is_too_small_also_after_a_resume():
    play = lose_a_node(saved(), placement=Placement(wait_s=300.0)).given(After(301))
    assert play.job.stage is Stage.PREEMPTED
    play.given(asks("resume"), heard("a", boot="a2"), After(10))
    assert (play.job.stage, play.job.attempt) == (Stage.WAITING, 1)
    assert play.given(After(301)).done().stage is Stage.PREEMPTED


def test_a_job_whose_ranks_read_their_own_streams_waits_once_it_has_a_position():
    stream = ProtectionReported(1, Protection("zrun", "framework", ranks=4))
    assert lose_a_node(stream).done().latest_attempt.nodes == ("a",)

    play = lose_a_node(stream, committed(1, 70))
    assert play.job.stage is Stage.RETRYING
    assert "each rank reads its own stream" in play.job.reason
    assert play.given(heard("c")).done().latest_attempt.nodes == ("a", "c")
