"""Every process of a launch is lost, in each stage of its job. The next command trains the job to its end."""

import math
from collections.abc import Callable
from dataclasses import dataclass

import pytest
from tests.simulation.coordinator import Coordinator
from tests.simulation.stories import LIMIT_S, check_ending
from tests.simulation.world import CALM, LEASE_S, TOTAL_STEPS, Bugs, World

from zrun.core.diagnosis.failure import FailureKind
from zrun.core.states import JobState
from zrun.decisions.actions import FinishJob
from zrun.decisions.events import Command, DurationOver, Suspected, Suspended
from zrun.decisions.job.machine import JobMachine
from zrun.decisions.transitions import Stage
from zrun.spec.job import Backoff, Budgets, JobSpec, Restart
from zrun.wire.report import Doing

QUEUE_S = 30.0
"""How long the next command waits for its allocation."""
RESTARTS = {
    "restarts": Restart(lease_s=LEASE_S, backoff={"crash": Backoff(500.0, 500.0)}),
    "no restarts": Restart(lease_s=LEASE_S, max_restarts=0),
    "no budget": Restart(lease_s=LEASE_S, budgets=Budgets(crash=0, hang=0, node=0)),
}


def reach(coordinator: Coordinator, stage: Stage) -> None:
    coordinator.world.run(lambda: coordinator.job.stage is stage, LIMIT_S)


def train(coordinator: Coordinator) -> None:
    coordinator.world.run(lambda: coordinator.world.saved_step > 0 and coordinator.job.stage is Stage.RUNNING, LIMIT_S)


def nothing(_: Coordinator) -> None:
    pass


def set_up(coordinator: Coordinator) -> None:
    first = coordinator.agents["a"]
    coordinator.world.run(lambda: first.doing is Doing.STARTING, LIMIT_S)
    first.doing = Doing.SETUP
    first.report()


def suspend(coordinator: Coordinator) -> None:
    train(coordinator)
    coordinator.emit(Suspended(1, stopped=True))


def crash(coordinator: Coordinator) -> None:
    train(coordinator)
    coordinator.agents["a"].fail(FailureKind.RAISED, exception="ValueError")


def crash_with_a_snapshot(coordinator: Coordinator) -> None:
    world = coordinator.world
    world.snapshots = True
    train(coordinator)
    world.run(lambda: world.training[1].step == world.saved_step + 3, LIMIT_S)
    crash(coordinator)


def hang(coordinator: Coordinator) -> None:
    train(coordinator)
    coordinator.emit(Suspected(1, [0], "not-arrived", provable=True, roll_call="rank 0 hangs", because=[]))


def crash_at_once(coordinator: Coordinator) -> None:
    """Without progress, the restart has a backoff."""
    first = coordinator.agents["a"]
    coordinator.world.run(lambda: first.doing is Doing.STARTING, LIMIT_S)
    first.fail(FailureKind.SIGNALED, signal="SIGKILL")


def ask(what: str) -> Callable[[Coordinator], None]:
    def act(coordinator: Coordinator) -> None:
        train(coordinator)
        coordinator.emit(Command(what, "a person"))

    return act


def run_out_of_time(coordinator: Coordinator) -> None:
    train(coordinator)
    coordinator.emit(DurationOver())


def reclaim_nodes(coordinator: Coordinator) -> None:
    train(coordinator)
    for agent in coordinator.agents.values():
        agent.leaving_at = coordinator.world.now + 20.0
        agent.report()
    coordinator.world.run(lambda: all(node.leaving_in_s for node in coordinator.job.nodes.values()), LIMIT_S)


def preempt_after_a_hang(coordinator: Coordinator) -> None:
    hang(coordinator)
    coordinator.emit(Command("preempt"))


@dataclass(frozen=True)
class Moment:
    """`cause` leads the job to `stage`, where it is lost."""

    cause: Callable[[Coordinator], None]
    stage: Stage
    restarts: tuple[str, ...] = tuple(RESTARTS)
    nodes: tuple[int, ...] = (1, 2)


MOMENTS = {
    "waiting": Moment(nothing, Stage.WAITING),
    "setup": Moment(set_up, Stage.SETUP),
    "starting": Moment(nothing, Stage.STARTING),
    "running": Moment(train, Stage.RUNNING),
    "suspended": Moment(suspend, Stage.SUSPENDED),
    "settling": Moment(hang, Stage.SETTLING),
    "ending": Moment(crash, Stage.ENDING),
    "backoff": Moment(crash_at_once, Stage.RETRYING, restarts=("restarts",)),
    "restart": Moment(ask("restart"), Stage.RENEWING),
    "nodes leave": Moment(reclaim_nodes, Stage.RENEWING, restarts=("restarts",), nodes=(2,)),
    "node leaves": Moment(reclaim_nodes, Stage.STOPPING, nodes=(1,)),
    "preemption": Moment(ask("preempt"), Stage.STOPPING),
    "preemption after a hang": Moment(preempt_after_a_hang, Stage.STOPPING),
    "stop": Moment(ask("stop"), Stage.STOPPING),
    "immediate stop": Moment(ask("stop_now"), Stage.STOPPING),
    "time limit": Moment(run_out_of_time, Stage.STOPPING),
    "persisting": Moment(crash_with_a_snapshot, Stage.PERSISTING, restarts=("no restarts", "no budget")),
    # In these, the journal has the job's end and verdict.json does not.
    "preempted": Moment(ask("preempt"), Stage.PREEMPTED),
    "stopped": Moment(ask("stop"), Stage.STOPPED),
    "failed": Moment(crash, Stage.FAILED, restarts=("no restarts", "no budget")),
    "succeeded": Moment(nothing, Stage.SUCCEEDED),
}


def launch(seed: int, nodes: int, restart: str = "restarts") -> Coordinator:
    world = World(seed, Bugs())
    world.network = CALM
    world.taken = 0.0
    spec = JobSpec("story", ["train.py"], nodes_min=nodes, nodes_max=nodes, nproc_per_node=1, restart=RESTARTS[restart])
    coordinator = Coordinator(world, spec, JobMachine)
    coordinator.add_agents("ab"[:nodes])
    return coordinator


def lose_everything(coordinator: Coordinator) -> None:
    world = coordinator.world
    coordinator.crash(math.inf)
    for agent in coordinator.agents.values():
        agent.die(math.inf)
    allocated_at = world.now + QUEUE_S
    world.at(allocated_at, lambda: None)
    world.run(lambda: world.now >= allocated_at, LIMIT_S)


def launch_again(coordinator: Coordinator, allocation: str) -> None:
    fenced = {} if allocation in {"same nodes", "new hosts"} else {"fenced": "Slurm"}
    coordinator.start({"relaunched": True} | fenced)
    if allocation in {"other nodes", "new hosts"}:
        coordinator.add_agents("xy"[: len(coordinator.agents)])
    else:
        for agent in coordinator.agents.values():
            agent.begin()


def finish(coordinator: Coordinator, since: int) -> list[JobState]:
    """Run the job, and return how it has ended after the first `since` events. A command exits at the first end."""
    world = coordinator.world
    world.run(lambda: coordinator.up and coordinator.job.has_ended, world.now + 120.0)  # less than the backoff
    check_ending(world, coordinator)
    actions = [action for *_, answer in coordinator.journal[since:] for action in answer]
    return [action.state for action in actions if isinstance(action, FinishJob)]


def test_every_stage_has_a_moment():
    assert {moment.stage for moment in MOMENTS.values()} == set(Stage)


@pytest.mark.parametrize("allocation", ["same nodes", "requeued", "other nodes", "new hosts"])
@pytest.mark.parametrize("moment", MOMENTS.values(), ids=MOMENTS)
def test_the_next_command_trains(moment: Moment, allocation: str):
    for nodes in moment.nodes:
        for seed, restart in enumerate(moment.restarts):
            coordinator = launch(seed, nodes, restart)
            moment.cause(coordinator)
            reach(coordinator, moment.stage)
            lose_everything(coordinator)
            before = len(coordinator.journal)
            launch_again(coordinator, allocation)
            expected = [] if moment.stage is Stage.SUCCEEDED else [JobState.SUCCEEDED]
            story = "\n".join(coordinator.world.story[-40:])
            assert finish(coordinator, before) == expected, f"{nodes} nodes, {restart}\n{story}"
            assert coordinator.world.saved_step == TOTAL_STEPS


@pytest.mark.parametrize("nodes", [1, 2])
@pytest.mark.parametrize(("what", "state"), [("preempt", JobState.PREEMPTED), ("stop", JobState.STOPPED)])
def test_a_coordinator_that_restarts_alone_completes_the_stop(nodes, what, state):
    coordinator = launch(0, nodes)
    ask(what)(coordinator)
    coordinator.crash(2.0)
    assert finish(coordinator, 0) == [state]
    assert coordinator.job.attempt == 1
    assert coordinator.world.saved_step == coordinator.world.training[1].step


@pytest.mark.parametrize("nodes", [1, 2])
def test_ranks_that_have_survived_save_before_the_next_command_trains(nodes):
    coordinator = launch(0, nodes)
    ask("preempt")(coordinator)
    coordinator.crash(math.inf)
    coordinator.start({"relaunched": True})
    assert finish(coordinator, 0) == [JobState.SUCCEEDED]
    first, second = coordinator.world.training.values()
    assert second.resumed == first.step
    assert [attempt.outcome for attempt in coordinator.job.attempts] == ["preempted", "finished"]


@pytest.mark.parametrize("earlier", ["stop", "preempt"])
@pytest.mark.parametrize(("what", "state"), [("preempt", JobState.PREEMPTED), ("stop", JobState.STOPPED)])
def test_the_next_command_obeys_its_own_stop(earlier, what, state):
    coordinator = launch(0, 1)
    ask(earlier)(coordinator)
    lose_everything(coordinator)
    launch_again(coordinator, "same nodes")
    coordinator.emit(Command(what))
    assert finish(coordinator, 0) == [state]
    assert coordinator.job.attempt == 1


@pytest.mark.parametrize("nodes", [1, 2])
def test_a_coordinator_that_restarts_alone_still_has_the_snapshot_written(nodes):
    coordinator = launch(0, nodes, "no restarts")
    crash_with_a_snapshot(coordinator)
    reach(coordinator, Stage.PERSISTING)
    coordinator.crash(2.0)
    assert finish(coordinator, 0) == [JobState.FAILED]
    assert coordinator.job.newest_checkpoint.step == coordinator.world.training[1].step


def test_a_bug_that_is_still_there_fails_the_next_command():
    coordinator = launch(0, 1, "no restarts")
    crash(coordinator)
    reach(coordinator, Stage.ENDING)
    lose_everything(coordinator)
    launch_again(coordinator, "same nodes")
    crash(coordinator)
    assert finish(coordinator, 0) == [JobState.FAILED]
    assert coordinator.job.attempt == 2
