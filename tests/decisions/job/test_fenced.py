"""After a scheduler requeues a job on other nodes, the job does not wait for the old ones."""

import pytest
from msgspec.structs import replace
from tests.decisions.playbook import JOB, After, Playbook, gives, heard, silent, spec_of, started, submitted, verified

from zrun.cli.output.attempt_text import format_steps
from zrun.cli.output.incident_text import headline
from zrun.cli.output.verdict_warnings import describe_lost_work
from zrun.core.states import FaultClass, JobState
from zrun.decisions.actions import SendDesiredState, StrikeNode
from zrun.decisions.events import Command, CoordinatorStarted, Submitted
from zrun.decisions.views.cache import attempt_summary
from zrun.decisions.views.decoding import decode_status
from zrun.decisions.views.status import verdict_view
from zrun.spec.job import Restart, spec_to_dict
from zrun.wire.order import Lease


def begun_again() -> Playbook:
    play = Playbook(spec_of(1)).given(submitted(spec_of(1)), heard("a"), heard("a", "running", 1))
    return play.given(CoordinatorStarted())


def test_an_unfenced_single_node_job_waits_for_its_agent() -> None:
    play = begun_again().given(heard("b"))
    assert (play.job.attempt, play.job.latest_attempt is not None and play.job.latest_attempt.nodes) == (1, ("a",))


def test_a_fenced_node_is_replaced_and_the_loss_is_a_node_incident() -> None:
    play = begun_again().given(Command("fenced", who="Slurm"), heard("b"))
    assert play.job.latest_attempt is not None
    assert (play.job.attempt, play.job.latest_attempt.nodes) == (2, ("b",))
    assert [incident.fault for incident in play.job.incidents] == [FaultClass.NODE]


def test_a_node_that_is_still_in_the_allocation_can_rejoin() -> None:
    play = begun_again().given(Command("fenced", who="Slurm"), heard("a", boot="a2"))
    assert play.job.latest_attempt is not None
    assert (play.job.attempt, play.job.latest_attempt.nodes) == (2, ("a",))


@pytest.mark.parametrize("restart", [{"max_restarts": 0}, {"policy": "never"}])
@pytest.mark.parametrize(("adopted", "attempts"), [(False, 2), (True, 1)])
def test_a_new_launch_continues_an_interrupted_job_that_allows_no_restarts(restart, adopted, attempts) -> None:
    spec = replace(spec_of(1), restart=Restart(**restart))
    play = Playbook(spec).given(submitted(spec), heard("a"), heard("a", "running", 1))
    play.given(CoordinatorStarted(), Command("relaunched", who="launch"))
    if adopted:  # its ranks had survived, so their later loss is an ordinary fault
        play.given(heard("a", "running", 1))
    play.given(heard("a", boot="a2"), After(5))
    assert (play.job.attempt, play.job.has_ended) == (attempts, adopted)


@pytest.mark.parametrize(
    ("adopted", "lost", "shown"), [(False, None, "steps from 1"), (True, 5, "steps 1-25")], ids=["lost", "adopted"]
)
def test_lost_steps_are_unknown_and_no_node_is_blamed_if_nothing_saw_the_attempt_end(adopted, lost, shown) -> None:
    play = Playbook(spec_of(1)).given(submitted(spec_of(1)), heard("a"), heard("a", "running", 1), started(1))
    play.given(verified(1, 1), CoordinatorStarted(), Command("relaunched", who="launch"))
    if adopted:
        play.given(heard("a", "running", 1), verified(1, 25))
    play.given(heard("a", boot="a2"), After(5), heard("a", "running", 2, boot="a2"), started(2, resumed=20))
    assert [incident.steps_lost for incident in play.job.incidents] == [lost]
    assert sum(isinstance(one, StrikeNode) for *_, actions in play.journal for one in actions) == adopted
    assert format_steps(attempt_summary(play.job, play.job.attempts[0], None, lambda _: None)) == shown


def on_shared_nodes() -> Playbook:
    play = Playbook()
    return play >> Submitted(JOB, spec_to_dict(play.spec), "/runs/gpt2-7f3a91", shared=True)


def leases(play: Playbook) -> list[Lease]:
    """Of all orders to run, in turn."""
    given = [action for _, _, _, actions in play.journal for action in actions if isinstance(action, SendDesiredState)]
    return [give.order.run.lease for give in given if give.order.run is not None]


def test_an_unacknowledged_start_moves_from_a_silent_node_to_another() -> None:
    play = on_shared_nodes()
    play >> heard("a") << gives("a", run=1)
    play.given(silent("a"))
    assert play.job.state is JobState.RECOVERING
    play >> heard("b") << gives("a", run=None, attempt=2) << gives("b", run=2)
    assert leases(play) == [Lease.STRICT, Lease.STRICT]


def test_the_start_lease_ends_with_the_nodes_first_report_and_the_job_then_stays() -> None:
    play = on_shared_nodes()
    play.given(heard("a"), heard("a", "starting", 1))
    assert leases(play) == [Lease.STRICT, Lease.NONE]
    play.given(silent("a"), heard("b"))
    assert play.done().attempt == 1
    alone = Playbook()
    alone.given(submitted(alone.spec), heard("a"), heard("a", "starting", 1))
    assert leases(alone) == [Lease.NONE], "with one job there is nobody to give it to"


@pytest.mark.parametrize(("event", "nodes"), [(heard("c"), ("c", "b")), (After(6), ("b",))])
def test_a_requeued_job_with_a_range_gathers_its_nodes_before_it_starts(event, nodes):
    spec = replace(spec_of(2), nodes_min=1)
    play = Playbook(spec).given(submitted(spec), heard("a"), heard("b"), *(heard(node, "running", 1) for node in "ab"))
    play.given(CoordinatorStarted(), Command("relaunched"), Command("fenced"), heard("b", boot="b2"))
    assert play.job.attempt == 1
    assert play.given(event).job.latest_attempt.nodes == nodes


def test_after_a_requeue_a_node_that_may_have_been_healthy_is_not_called_lost():
    spec = spec_of(2)
    play = Playbook(spec).given(submitted(spec), heard("a"), heard("b"), *(heard(node, "running", 1) for node in "ab"))
    play.given(CoordinatorStarted(), Command("relaunched"), Command("fenced"))
    play.given(heard("b", boot="b2"), heard("c"))
    assert play.job.attempt == 2
    assert play.job.incidents[0].headline == "the attempt on a, b was lost together with its coordinator"
    (incident,) = decode_status(verdict_view(play.job))["incidents"]
    assert (incident["node"], headline(incident)) == (None, play.job.incidents[0].headline)


def test_the_lost_work_of_an_attempt_whose_end_nobody_saw_is_a_lower_bound():
    spec = spec_of(1)
    play = Playbook(spec).given(submitted(spec), heard("a"), heard("a", "running", 1), started(1), verified(1, 87))
    play.given(CoordinatorStarted(), Command("relaunched"), Command("fenced"), heard("b"))
    attempts = decode_status(verdict_view(play.job))["attempts"]
    assert describe_lost_work(attempts, attempts[1:]).endswith("the job had reached at least step 87")
