"""Elastic jobs: spares, shrinking, growing and departing nodes."""

import pytest
from tests.decisions.playbook import (
    After,
    Playbook,
    committed,
    gives,
    heard,
    opens,
    records,
    running,
    says,
    silent,
    spec_of,
    started,
    submitted,
)

from zrun.core.states import JobState
from zrun.decisions.transitions import Stage
from zrun.spec.job import GATHER_S, JobSpec, Placement


def elastic(least: int = 1, most: int = 2) -> JobSpec:
    return JobSpec(name="gpt2", run=["train.py"], nodes_min=least, nodes_max=most, nproc_per_node=2)


def shrunk() -> Playbook:
    """Node b was lost; attempt 2 runs on a alone and went on at step 61."""
    play = running(elastic(), nodes="ab").given(silent("b"), heard("a", "idle", 1, collected=1))
    assert play.job.attempts[-1].nodes == ("a",)
    return play.given(heard("a", "running", 2), started(2, 60))


def test_a_spare_replaces_a_lost_node_at_once() -> None:
    play = running(spec_of(nodes=2, placement=Placement(spares=1)), nodes="ab")
    play.given(heard("c"), heard("d"))
    assert play.job.spares == ("c",)
    play >> silent("b") << opens("node") << gives("a", ends="kill") << gives("b", ends="kill")
    play.given(heard("a", "idle", 1, collected=1))
    assert play.done().attempts[1].nodes == ("a", "c")


def test_without_a_spare_the_world_shrinks_at_once_and_costs_the_lost_node_alone() -> None:
    job = shrunk().done()
    assert (job.stage, job.reason) == (Stage.RUNNING, "attempt 2 resumed at step 60")
    assert [i.fault.value for i in job.incidents] == ["node"]


def test_below_the_least_number_of_nodes_the_job_waits() -> None:
    play = running(elastic(2, 3), nodes="abc").given(silent("b"), silent("c"), heard("a", "idle", 1, collected=1))
    assert play.done().stage is Stage.RETRYING
    assert "1 of 2 ready" in play.job.reason


def test_the_world_grows_back_at_the_next_checkpoint_and_no_budget_is_spent() -> None:
    play = shrunk().given(heard("b", boot="b2"))
    assert play.job.stage is Stage.RUNNING, "not before progress is kept"
    play >> committed(2, 70) << records("grows") << says(JobState.RECOVERING, "b available: growing from 1 to 2 nodes")
    play << gives("a", ends="save")
    play.given(heard("a", "idle", 2, stopped_at=73))
    job = play.done()
    assert job.attempts[2].nodes == ("a", "b")
    assert job.attempts[2].cause == "b available: growing from 1 to 2 nodes"
    assert (job.spent.by_class, len(job.incidents)) == ({}, 1)


@pytest.mark.parametrize("back", [heard("b", boot="b2", leaving_in_s=9.0), heard("b", "stopping", 1, boot="b2")])
def test_an_ineligible_node_causes_no_restart(back: object) -> None:
    play = shrunk().given(back, committed(2, 70))  # type: ignore[arg-type]
    assert play.done().stage is Stage.RUNNING


def test_the_first_attempt_waits_a_moment_for_all_the_nodes_it_may_have() -> None:
    play = Playbook(elastic())
    play.given(submitted(play.spec), heard("a"))
    assert "more may join" in play.job.reason
    play.given(heard("b"))
    assert play.done().attempts[0].nodes == ("a", "b")


def test_the_first_attempt_starts_with_fewer_nodes_if_no_more_join() -> None:
    play = Playbook(elastic())
    play.given(submitted(play.spec), heard("a"), After(GATHER_S + 0.1))
    assert play.done().attempts[0].nodes == ("a",)


def test_a_job_whose_nodes_all_leave_is_preempted() -> None:
    play = running(spec_of(nodes=2), nodes="ab").given(committed(1, 60))
    play.given(heard("a", "running", 1, leaving_in_s=30.0), heard("b", "running", 1, leaving_in_s=30.0))
    play.given(heard("a", "idle", 1, stopped_at=70, leaving_in_s=25.0))
    play.given(heard("b", "idle", 1, stopped_at=70, leaving_in_s=25.0))
    job = play.done()
    assert job.state is JobState.PREEMPTED
    assert job.reason == "all nodes of the job are leaving (a, b); all ranks stopped after step 70 and saved it"


def test_a_lone_job_is_moved_after_its_lease_only_if_it_says_so() -> None:
    stays = running(spec_of()).given(heard("b"), silent("a"))
    assert (stays.done().stage, stays.job.attempt) == (Stage.RUNNING, 1)
    spec = spec_of()
    moved = JobSpec(name=spec.name, run=spec.run, nproc_per_node=2, restart=type(spec.restart)(fence="lease"))
    play = running(moved).given(heard("b"), silent("a"))
    assert play.done().attempts[1].nodes == ("b",)
