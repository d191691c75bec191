"""A new launch gives up the nodes of the previous one, once others have taken their places."""

import pytest
from msgspec.structs import replace
from tests.decisions.playbook import After, Playbook, heard, spec_of, started, submitted

from zrun.core.states import JobState
from zrun.decisions.actions import StrikeNode
from zrun.decisions.events import Command, CoordinatorStarted
from zrun.decisions.job.membership.leases import Absence, mark_replaced
from zrun.decisions.job.membership.nodes import occupied_nodes, unusable_nodes
from zrun.spec.job import Torchrun, spec_to_dict

LEASE_S = 60.0


def command_on(host, nodes=1):
    return replace(spec_of(nodes, LEASE_S), torchrun=Torchrun(host=host, address=host))


def relaunched(spec, nodes="a"):
    play = Playbook(spec).given(submitted(spec), *map(heard, nodes))
    play.given(*(heard(node, "running", 1) for node in nodes), started(1))
    return play.given(CoordinatorStarted(), Command("relaunched", who="launch"))


def test_a_new_node_trains_once_the_time_for_reconnecting_is_over():
    play = relaunched(spec_of(1, LEASE_S)).given(heard("b"), After(9))
    assert play.job.attempt == 1
    job = play.given(After(2)).done()
    assert (job.attempt, job.latest_attempt.nodes) == (2, ("b",))
    assert not any(isinstance(action, StrikeNode) for *_, actions in play.journal for action in actions)


def test_a_node_that_was_given_up_takes_no_place_in_the_next_launch():
    play = relaunched(spec_of(1, LEASE_S)).given(heard("b"), After(11), heard("b", "running", 2), started(2))
    job = play.given(CoordinatorStarted(), Command("relaunched", who="launch")).job
    assert occupied_nodes(job).keys() == {"a", "b"}
    assert unusable_nodes(job, occupied_nodes(job)) == {"a"}
    assert play.given(heard("c"), After(11)).done().latest_attempt.nodes == ("c",)


def test_ranks_that_have_survived_train_on_beside_a_new_node():
    play = relaunched(spec_of(1, LEASE_S)).given(heard("b"), After(9), heard("a", "running", 1), After(3600))
    assert (play.job.attempt, play.job.state, play.job.incidents) == (1, JobState.RUNNING, [])

    # Within the launch, a coordinator's restart gives up no node.
    play.given(CoordinatorStarted(), heard("b"), After(3600))
    assert (play.done().attempt, play.job.incidents) == (1, [])


@pytest.mark.parametrize("new_nodes", ["", "c"])
def test_the_nodes_of_a_job_file_that_are_cut_off_together_keep_their_attempt(new_nodes):
    play = relaunched(spec_of(2, LEASE_S), "ab").given(*map(heard, new_nodes), After(3600))
    play.given(heard("a", "running", 1), heard("b", "running", 1), After(3600))
    assert (play.done().attempt, play.job.incidents) == (1, [])


def test_a_survivor_that_is_slow_to_reconnect_is_not_given_up():
    play = relaunched(command_on("a", 2), "ab").given(heard("c"), After(30))
    assert not play.job.nodes["b"].silent
    job = play.given(heard("b", "running", 1), After(11), heard("b", "idle", 1), After(5)).done()
    assert job.latest_attempt.nodes == ("c", "b")
    assert job.incidents[0].lost_nodes == ["a"]


def test_an_elastic_job_goes_on_with_fewer_new_nodes():
    play = relaunched(replace(command_on("a", 2), nodes_min=1), "ab").given(heard("c"), After(20))
    assert play.done().latest_attempt.nodes == ("c",)


def test_a_command_whose_other_nodes_never_come_ends_after_its_wait():
    spec = command_on("a", 2)
    spec = replace(spec, placement=replace(spec.placement, wait_s=600.0))
    play = relaunched(spec, "ab").given(heard("c"), After(600))
    assert not play.job.has_ended
    assert play.given(After(100)).done().state is JobState.PREEMPTED


@pytest.mark.parametrize(("what", "state"), [("preempt", JobState.PREEMPTED), ("stop", JobState.STOPPED)])
@pytest.mark.parametrize(("old_nodes", "new_nodes", "wait_s"), [("a", "b", 0), ("a", "", 10), ("ab", "c", 10)])
def test_a_stop_ends_the_wait(what, state, old_nodes, new_nodes, wait_s):
    play = relaunched(spec_of(len(old_nodes), LEASE_S), old_nodes).given(*map(heard, new_nodes), Command(what))
    assert play.job.has_ended == (not wait_s)
    assert play.given(After(wait_s)).done().state is state


def test_another_host_alone_is_no_change_that_restarts_the_job():
    play = relaunched(command_on("a")).given(Command("resume", options={"spec": spec_to_dict(command_on("b"))}))
    assert (play.job.state, play.job.spec.torchrun.host) == (JobState.RUNNING, "b")

    edited = replace(command_on("c"), run=["other.py"])
    play.given(Command("resume", options={"spec": spec_to_dict(edited)}))
    assert "the job was changed" in play.job.reason
    assert play.given(heard("c"), After(11)).done().latest_attempt.nodes == ("c",)


@pytest.mark.parametrize(
    ("joined_at", "replaced"),
    [([], ""), ([5.0], ""), ([15.0], "a"), ([25.0], "a"), ([15.0, 16.0], "a"), ([25.0, 15.0], "ab")],
)
def test_a_new_node_replaces_one_node_that_was_absent_before_it_came(joined_at, replaced):
    absent = mark_replaced([Absence("b", since=20.0), Absence("a", since=10.0)], joined_at)
    assert "".join(absence.node for absence in absent if absence.is_replaced) == replaced
