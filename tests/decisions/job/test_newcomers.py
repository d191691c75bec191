"""A new node that cannot start a job that has already run is excluded, and the job continues."""

from tests.decisions.playbook import (
    After,
    Playbook,
    asks,
    committed,
    ended,
    gives,
    heard,
    running,
    silent,
    spec_of,
    started,
    submitted,
    verified,
)

from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.core.states import JobState
from zrun.decisions.actions import RecordNodeFault
from zrun.spec.job import GATHER_S, JobSpec, Placement


def cannot_start(
    node: str, kind: FailureKind = FailureKind.SETUP, message: str = "the set-up commands failed"
) -> Failure:
    return Failure(-1, node, kind, 5.0, exit_code=1, message=message)


def grown() -> Playbook:
    """It ran on a alone, and b has been assigned since the checkpoint of step 5001."""
    spec = JobSpec(name="gpt2", run=["train.py"], nodes_min=1, nodes_max=2, nproc_per_node=2, setup="pip install x")
    play = Playbook(spec).given(submitted(spec), heard("a"), After(GATHER_S))
    play.given(heard("a", "running", 1), started(1), verified(1, 5000), heard("b"), committed(1, 5001))
    play.given(heard("a", "idle", 1, stopped_at=5002))
    assert play.job.latest_attempt is not None
    assert play.job.latest_attempt.nodes == ("a", "b")
    return play


def fails_on(play: Playbook, failure: Failure, others: str = "a") -> Playbook:
    number, node = play.job.attempt, failure.node
    play.given(ended(node, number, failure), heard(node, "failed", number), heard(node, "idle", number, collected=9))
    return play.given(*[heard(other, "idle", number, collected=9) for other in others])


def struck(play: Playbook) -> list[str]:
    return [
        action.node for _, _, _, actions in play.journal for action in actions if isinstance(action, RecordNodeFault)
    ]


def test_a_setup_that_fails_on_a_newcomer_leaves_the_job_running_without_it_and_costs_nothing() -> None:
    play = fails_on(grown(), cannot_start("b"))
    assert play.job.latest_attempt is not None
    assert (play.job.attempt, play.job.latest_attempt.nodes) == (3, ("a",))
    assert (struck(play), play.job.spent.by_class, play.job.spent.without_progress) == (["b"], {}, 0)
    play.given(heard("a", "running", 3), started(3, 5002), committed(3, 5100))
    assert play.done().attempt == 3, "it does not grow onto that node again"


def test_a_newcomer_whose_ranks_cannot_be_started_or_reached_is_left_out_too() -> None:
    missing = cannot_start("b", FailureKind.LAUNCH, "workdir /data is not a folder on this node")
    unreachable = Failure(-1, "a", FailureKind.LAUNCH, 1.0, message="no connection", unreachable_nodes=["b"])
    for failure in (missing, unreachable):
        play = fails_on(grown(), failure, others="ab")
        assert play.job.latest_attempt is not None
        assert (struck(play), play.job.latest_attempt.nodes) == (["b"], ("a",))


def test_the_next_spare_replaces_a_spare_that_could_not_start() -> None:
    play = running(spec_of(2, setup="pip install x", placement=Placement(spares=1)), nodes="ab")
    play.given(heard("c"), heard("d"), silent("b"), heard("a", "idle", 1, collected=1))
    assert play.job.attempts[-1].nodes == ("a", "c")
    assert fails_on(play, cannot_start("c")).done().attempts[-1].nodes == ("a", "d")


def test_without_another_node_the_job_waits_with_a_reason_until_the_agent_restarts() -> None:
    play = running(spec_of(2, setup="pip install x"), nodes="ab")
    play.given(heard("c"), silent("b"), heard("a", "idle", 1, collected=1))
    fails_on(play, cannot_start("c"))
    assert play.job.state is JobState.RECOVERING
    assert "c could not start this job: node c: " in play.job.reason
    play >> heard("c", boot="c2") << gives("a", run=3) << gives("c", run=3)


def test_a_setup_failure_on_a_node_that_ran_the_job_fails_the_job() -> None:
    play = grown()
    play.given(ended("a", 2, cannot_start("a")), heard("a", "failed", 2), heard("b", "idle", 2, collected=9))
    assert play.given(heard("a", "idle", 2, collected=9)).done().state is JobState.FAILED


def test_a_job_that_was_resumed_elsewhere_and_cannot_be_set_up_fails_as_a_new_one_does() -> None:
    play = running(spec_of(1, setup="pip install x"))
    play.given(asks("stop"), heard("a", "idle", 1, stopped_at=9), silent("a"), asks("resume"), heard("b"))
    assert play.job.attempts[-1].nodes == ("b",)
    assert fails_on(play, cannot_start("b"), others="").done().state is JobState.FAILED
