"""Seeded fault scenarios for one job on a small cluster. Each must terminate without violating an invariant."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial

from tests.simulation.agents import Agent
from tests.simulation.coordinator import JOB, Coordinator
from tests.simulation.world import CALM, LEASE_S, TOTAL_STEPS, BrokenInvariantError, Bugs, Chances, World

from zrun.core.diagnosis.failure import FailureKind
from zrun.core.ids import JobId
from zrun.decisions.events import Command
from zrun.decisions.job.machine import JobMachine
from zrun.decisions.job.state import Job
from zrun.spec.job import Backoff, Budgets, JobSpec, Placement, Restart, Watchdog
from zrun.wire.report import Doing

TROUBLE_S = 40.0
"""Faults happen in the first part of the story; then it must come to its end."""
LIMIT_S = 600.0


ANYTHING = (
    "crash",
    "crash",
    "hang",
    "hang",
    "cut",
    "cut",
    "agent",
    "agent",
    "coordinator",
    "pair",
    "split",
    "leave",
    "all leave",
)
"""What may happen to somebody, by weight."""


@dataclass(frozen=True)
class Plot:
    """What the story is about; None = by chance."""

    network: Chances | None = None
    troubles: tuple[str, ...] = ANYTHING
    how_many: int | None = None
    nodes: int | None = None
    least: int | None = None
    """Fewer than `nodes`: the world may shrink."""
    spares: int | None = None
    commands: bool = True
    taken: float | None = None
    lease_s: float = LEASE_S
    steps: int = TOTAL_STEPS
    udp: bool = True


def play(
    seed: int, bugs: Bugs | None = None, make: Callable[[JobId], JobMachine] = JobMachine, plot: Plot | None = None
) -> tuple[Job, World]:
    """Raises BrokenInvariantError, with the story, if something went wrong."""
    world, plot = World(seed, bugs or Bugs()), plot or Plot()
    world.network = plot.network or world.network
    world.lease_s, world.total_steps, world.udp = plot.lease_s, plot.steps, plot.udp
    world.taken = world.taken if plot.taken is None else plot.taken
    try:
        return _play(world, make, plot), world
    except AssertionError as error:
        story = "\n".join(world.story[-60:])
        raise BrokenInvariantError(f"seed {seed}: {error}\n{story}") from error


def _play(world: World, make: Callable[[JobId], JobMachine], plot: Plot) -> Job:
    nodes = plot.nodes or world.chance.choice([1, 2, 3, 3])
    coordinator = Coordinator(world, _spec(world, nodes, plot), make)
    coordinator.add_agents("abcdef"[: nodes + 1])
    for _ in range(world.chance.randint(0, 7) if plot.how_many is None else plot.how_many):
        kind = world.chance.choice(plot.troubles)
        world.after(world.chance.random() * TROUBLE_S, partial(_trouble, world, coordinator, kind))
    if plot.commands and world.chance.random() < 0.3:
        what = world.chance.choice(["stop", "stop_now", "preempt", "restart", "restart", "save"])
        world.after(world.chance.random() * TROUBLE_S, partial(_command, coordinator, what))
    world.after(2 * TROUBLE_S, lambda: setattr(world, "network", CALM))
    world.run(lambda: coordinator.up and coordinator.job.has_ended, LIMIT_S + 10 * plot.lease_s)
    check_ending(world, coordinator)
    return coordinator.job


def _spec(world: World, nodes: int, plot: Plot) -> JobSpec:
    least = world.chance.choice([nodes, max(1, nodes - 1)]) if plot.least is None else plot.least
    spares = world.chance.choice([0, 1]) if plot.spares is None else plot.spares
    restart = Restart(
        lease_s=world.lease_s,
        max_restarts=50,
        max_without_progress=20,
        backoff={"crash": Backoff(0.2, 2.0)},
        budgets=Budgets(crash=30, hang=30),
    )
    return JobSpec(
        name="story",
        run=["train.py"],
        nodes_min=least,
        nodes_max=nodes,
        nproc_per_node=1,
        restart=restart,
        placement=Placement(spares=spares),
        watchdog=Watchdog(patience_s=world.chance.choice([None, 2.0])),
        stop_grace_s=5.0,
    )


def _command(coordinator: Coordinator, what: str) -> None:
    if coordinator.up and not coordinator.job.has_ended:
        coordinator.emit(Command(what, "a person"))


def _trouble(world: World, coordinator: Coordinator, kind: str) -> None:
    """One bad thing happens to somebody."""
    agent = world.chance.choice(list(coordinator.agents.values()))
    match kind:
        case "storage" | "cable" | "route" | "long route" | "long outage":
            _interrupt(world, coordinator, agent, kind)
        case "data away":
            world.data_away_until = max(world.data_away_until, world.now + world.chance.choice([1.0, 50.0, 200.0]))
            world.tell(f"the data is away until {world.data_away_until:.2f}")
        case "agent gone":
            if agent.up:
                agent.die(5 * world.lease_s)
        case "crash":
            agent.fail(FailureKind.SIGNALED, signal="SIGKILL")
        case "hang":
            _hang(world, agent)
        case "cut":
            _cut(world, agent)
        case "agent":
            if agent.up:
                agent.die(world.chance.choice([0.2, 2.0, 8.0]))
        case "pause":
            _pause(world, [agent], (1.0, 2.5, 5.0, 30.0))
        case "all pause":
            _pause(world, coordinator.agents.values(), (5.0, 30.0))
        case "long pause":
            _pause(world, [agent], (60.0,))
        case "pause and cut":
            world.after(world.chance.random() * 6.0, partial(_pause, world, [agent], (2.0, 5.0, 30.0)))
            world.after(world.chance.random() * 6.0, partial(_cut, world, agent))
        case "reboot":
            if agent.up:
                agent.die(0.05)
        case "split":
            _split(world, coordinator)
        case "far side":
            world.isolate(coordinator.job.latest_attempt.nodes if coordinator.job.latest_attempt else (), 20.0)
        case "leave":
            _leave(world, [agent])
        case "all leave":
            _leave(world, coordinator.agents.values())
        case "coordinator away":
            coordinator.crash(10 * world.lease_s)
        case "coordinator":
            coordinator.crash(world.chance.choice([0.5, 5.0, 12.0]))
        case "takeover":
            coordinator.freeze(world.chance.choice([1.0, 6.0, 15.0]))
        case "pair":
            _cut(world, agent)
            world.chance.choice(list(coordinator.agents.values())).fail(FailureKind.RAISED, exception="ValueError")


def _interrupt(world: World, coordinator: Coordinator, agent: Agent, kind: str) -> None:
    """Trouble that a healthy job must survive: half a lease of silence, or any outage while the ranks keep stepping."""
    short_s = world.chance.choice([0.1, 0.3, 0.5]) * world.lease_s
    long_s = world.chance.choice([0.9, 1.1, 2.5]) * world.lease_s
    match kind:
        case "storage":  # at its worst: it blocks the loops of the coordinator and of some agents
            _pause(world, [one for one in coordinator.agents.values() if world.chance.random() < 0.7], (short_s,))
            coordinator.stall(short_s)
        case "cable":
            world.isolate([agent.name], short_s)
        case "route":
            world.unroute(agent.name, short_s)
        case "long route":
            world.unroute(agent.name, long_s)
        case "long outage":
            world.chance.choice([coordinator.crash, coordinator.stall])(long_s)


def _hang(world: World, agent: Agent) -> None:
    training = agent.training
    if training is None or agent.doing is not Doing.RUNNING:
        return
    training.hung = True
    world.tell(f"{agent.name}: hangs")
    if world.chance.random() < 0.3:  # it was only slow
        world.after(world.chance.random() * 10.0, lambda: setattr(training, "hung", False))


def _pause(world: World, agents: Iterable[Agent], durations: tuple[float, ...]) -> None:
    for agent in agents:
        if agent.up and not agent.paused and agent.doing is not Doing.IDLE:
            agent.pause(world.chance.choice(durations))


def _cut(world: World, agent: Agent) -> None:
    world.isolate([agent.name], world.chance.choice([1.0, 4.0, 15.0]))


def _split(world: World, coordinator: Coordinator) -> None:
    """Two nodes on the far side of a broken switch: they reach each other and nobody else."""
    world.isolate(world.chance.sample(sorted(coordinator.agents), 2), world.chance.choice([2.0, 5.0, 20.0]))


def _leave(world: World, agents: Iterable[Agent]) -> None:
    """Their machines are wanted back, and given again later."""
    for agent in agents:
        if agent.up and agent.leaving_at is None:
            agent.leave(world.chance.choice([3.0, 20.0]), world.chance.choice([2.0, 15.0]))


def check_ending(world: World, coordinator: Coordinator) -> None:
    job = coordinator.job
    if coordinator.opened or any(i.open for i in job.incidents):
        raise BrokenInvariantError(f"incidents {coordinator.opened} are still open")
    if any(a.outcome is None for a in job.attempts):
        raise BrokenInvariantError("an attempt has no outcome")
    given_up = {name for name, node in job.nodes.items() if node.silent}  # stop at once: a person said so
    alive = {n: a for n, a in world.alive.items() if n not in given_up}
    if alive:
        raise BrokenInvariantError(f"the job is {job.state} and workers are alive: {alive}")
    again = coordinator.make(JOB)
    for number, now, event, answered in coordinator.journal:
        if again.handle(event, number, now) != answered:
            raise BrokenInvariantError(f"replay differs at {number} {event}")
    if again.job != job:
        raise BrokenInvariantError("replay leads elsewhere")
