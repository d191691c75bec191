"""When a node spares what the script has left running."""

import pytest

from zrun.agent.decisions import events as e
from zrun.agent.decisions.finish import may_spare_strays
from zrun.agent.decisions.node import NodeMachine
from zrun.agent.decisions.rank import WorkerRecord
from zrun.wire.order import End, Ending, JobOrder, LaunchPlan

KILL = Ending(End.KILL, 0.0, "made up")


def run(attempt):
    return JobOrder(run=LaunchPlan(attempt, 0, 2, 2, "a", 1, []), attempt=attempt)


def node_after(order, exit_codes=(0, 0), ending=None):
    state = NodeMachine("toy", "a", e.SpecChanged(setup=False, setup_s=None, exit_s=60.0)).state
    state.order = order
    state.record.attempt = 1
    state.record.ending = ending
    for rank, code in enumerate(exit_codes):
        state.record.workers[rank] = WorkerRecord(rank, ended_at=1.0, exit_code=code)
    return state


def test_only_if_every_rank_has_succeeded():
    assert may_spare_strays(node_after(run(1)), is_sparing=False)
    assert not may_spare_strays(node_after(run(1), (0, 1)), is_sparing=False)
    assert not may_spare_strays(node_after(run(1), ()), is_sparing=False)


def test_not_if_the_ranks_have_exited_with_0_because_of_a_stop():
    assert not may_spare_strays(node_after(run(1), ending=KILL), is_sparing=False)


@pytest.mark.parametrize(
    ("order", "spares"),
    [
        (JobOrder(attempt=1, release=True, succeeded=True), True),
        (run(1), True),  # the agent exits before the release arrives
        (JobOrder(attempt=1, release=True), False),
        (JobOrder(attempt=1, ending=KILL), False),
        (run(2), False),
    ],
)
def test_a_later_kill_follows_the_outcome_of_the_whole_job(order, spares):
    assert may_spare_strays(node_after(order, ending=KILL), is_sparing=True) == spares
