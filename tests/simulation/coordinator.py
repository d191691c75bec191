"""A minimal coordinator around the real job machine: it journals events, resends orders, crashes and restarts."""

import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from tests.simulation.agents import Agent, Report, without
from tests.simulation.world import BrokenInvariantError, World

from zrun.coordinator.embedded import launch_commands
from zrun.core.ids import JobId
from zrun.decisions.actions import Action, CloseIncident, OpenIncident, SendDesiredState
from zrun.decisions.events import (
    AttemptStarted,
    CheckpointCommitted,
    CoordinatorStarted,
    Event,
    LeasesExtended,
    NodeGone,
    NodeHeard,
    NodeSilent,
    ProgressVerified,
    RankEnded,
    Submitted,
    Suspected,
    TimerFired,
)
from zrun.decisions.job.context import EventContext
from zrun.decisions.job.machine import JobMachine
from zrun.decisions.job.membership import leases, nodes, silence
from zrun.decisions.job.membership.placement import Readiness
from zrun.decisions.job.membership.silence import Silence
from zrun.decisions.job.orders import send_desired_states
from zrun.decisions.job.state import Job
from zrun.decisions.transitions import LEAVING, TRAINING
from zrun.spec.job import JobSpec, spec_to_dict
from zrun.wire.order import JobOrder
from zrun.wire.report import Doing

SWEEP_S = 0.25
HANG_S = 3.0
OLD_S = 2.0
"""What was last heard of a node so long ago accuses none of its ranks."""
JOB = JobId("story-000000")


@dataclass
class Seen:
    """The newest report of a node, and when it came."""

    report: Report
    heard: float
    told: NodeHeard | None = None
    silent: bool = False
    gone: bool = False
    renewed: float = -math.inf
    absent_at: float = -math.inf
    died: float | None = None


@dataclass
class Told:
    """An order that is in force, and when it was sent last."""

    boot: str
    serial: int
    order: JobOrder
    sent: float = -10.0
    times: int = 0


class Coordinator:
    def __init__(self, world: World, spec: JobSpec, make: Callable[[JobId], JobMachine]) -> None:
        self.world = world
        self.make = make
        self.journal: list[tuple[int, float, Event, list[Action]]] = []
        self.agents: dict[str, Agent] = {}
        self.opened: set[int] = set()
        self.restarts = 0
        self.up = False
        self.backlog: list[Callable[[], None]] | None = None
        """What waits while it is stalled."""
        self.start()
        self.emit(Submitted(JOB, spec_to_dict(spec), "/run"))

    @property
    def job(self) -> Job:
        return self.machine.job

    def start(self, request: dict[str, Any] | None = None) -> None:
        """Begin (again) on the journal: the answers must be the ones given before. A new launch has a `request`."""
        self.machine = self.make(JOB)
        self.table: dict[str, Seen] = {}
        self.book: dict[str, Told] = {}
        self.serial = 0
        self.progress: tuple[int, int, float] = (0, 0, self.world.now)
        self.suspected = False
        self.awaited: set[float] = set()
        for number, now, event, answered in self.journal:
            again = self.machine.handle(event, number, now)
            if again != answered:
                raise BrokenInvariantError(f"replay differs at {number} {event}: {again} instead of {answered}")
            self._carry(again, live=False)
        self.up = True
        life = self.restarts
        if self.journal:
            self.emit(CoordinatorStarted())
        if request is not None:
            for command in launch_commands(self.job, request, changed=False, just_finished=False):
                self.emit(command)
        self._sweep(life)

    def crash(self, away_s: float) -> None:
        if not self.up:
            return
        self.world.tell("coordinator killed")
        self.up = False
        self.restarts += 1
        self.world.after(away_s, self.start)

    def add_agents(self, names: str) -> None:
        for name in names:
            agent = Agent(self.world, name, self.receive)
            agent.peers = self.agents
            agent.renew = self.renew
            self.agents[name] = agent

    def stall(self, seconds: float) -> None:
        """Its loop is blocked. Silence does not count meanwhile, but the machine's timers do."""
        if not self.up or self.backlog is not None:
            return
        self.world.tell(f"coordinator stalls for {seconds} s")
        self.backlog, began = [], self.world.now

        def resume() -> None:
            backlog, self.backlog = self.backlog or [], None
            for seen in self.table.values():
                if seen.heard <= began:
                    seen.heard, seen.renewed = seen.heard + seconds, seen.renewed + seconds
                    seen.absent_at, seen.died = seen.absent_at + seconds, seen.died and seen.died + seconds
                if seconds >= leases.ABSENT * self.world.lease_s:
                    seen.absent_at = self.world.now
            self.progress = (*self.progress[:2], self.world.now)
            for work in backlog:
                work()

        self.world.after(seconds, resume)

    def _postponed(self, work: Callable[[], None]) -> bool:
        if self.backlog is not None:
            self.backlog.append(work)
        return self.backlog is not None

    def freeze(self, wakes_s: float) -> None:
        """The leader stands still and another one takes over; when it wakes, what it had still to send goes out."""
        if not self.up:
            return
        self.world.tell("the leading coordinator is frozen, another one takes over")
        still_to_send = list(self.book.items())
        self.crash(4.5)

        def wake() -> None:
            self.world.tell("the old leader wakes")
            for node, told in still_to_send:
                agent = self.agents[node]
                self.world.send(node, partial(agent.receive, told.boot, told.serial, told.order, 0))

        self.world.after(wakes_s, wake)

    # -- events and orders

    def emit(self, event: Event) -> None:
        number = len(self.journal) + 1
        actions = self.machine.handle(event, number, self.world.now)
        self.journal.append((number, self.world.now, event, actions))
        self._look_at_everybody(number)
        self._check_readiness()
        self.world.tell(f"{number} {_short(event)} -> {self.job.stage}: {self.job.reason}")
        for action in actions:
            if isinstance(action, OpenIncident):
                self.opened.add(action.number)
            elif isinstance(action, CloseIncident):
                self.opened.remove(action.number)
        self._carry(actions, live=True)
        self._wake()

    def _look_at_everybody(self, number: int) -> None:
        """After each event the machine looks only at nodes that it can concern: nobody else may lack an order."""
        turn = EventContext(self.job, number, self.world.now, deque())
        send_desired_states(turn)
        if turn.actions:
            raise BrokenInvariantError(f"overlooked: {turn.actions}")

    def _check_readiness(self) -> None:
        """What a waiting machine has kept about its nodes must equal what a search of all of them finds."""
        kept = self.machine._readiness
        if kept is not None and vars(kept) != vars(Readiness(self.job.nodes.values(), kept.spec)):
            raise BrokenInvariantError(f"outdated readiness: {vars(kept)}")

    def _wake(self) -> None:
        """The machine is called at its deadline, neither before nor after."""
        due, life = self.machine.deadline(), self.restarts

        def fire() -> None:
            if self._postponed(fire):
                return
            if not self.up or life != self.restarts or self.job.has_ended or self.machine.deadline() != due:
                return
            self.emit(TimerFired())
            if self.machine.deadline() <= due:
                raise BrokenInvariantError(f"the deadline {due} was reached and stays")

        if due < math.inf and due not in self.awaited:
            self.awaited.add(due)
            self.world.at(max(due, self.world.now), fire)

    def _carry(self, actions: list[Action], *, live: bool) -> None:
        for action in actions:
            if isinstance(action, SendDesiredState):
                self.serial += 1
                self.book[action.node] = Told(action.boot, self.serial, action.order)
                if live:
                    self._send(action.node)

    def _send(self, node: str) -> None:
        told, seen, agent = self.book.get(node), self.table.get(node), self.agents[node]
        acked = seen.report.serial if seen else 0
        boot = told.boot if told else seen.report.boot if seen else ""
        order, serial = (told.order, told.serial) if told else (None, 0)
        bugs = self.world.bugs
        if told is not None:
            once = bugs.endings_sent_once if told.order.run is None else bugs.runs_sent_once
            if once and told.times > 0:
                order = None
            told.sent, told.times = self.world.now, told.times + 1
        self.world.send(node, lambda: agent.receive(boot, serial, order, acked))

    # -- reports

    def receive(self, report: Report) -> None:
        if self._postponed(partial(self.receive, report)):
            return
        if not self.up or (self.job.has_ended and report.doing is Doing.IDLE):
            return
        seen = self.table.get(report.node)
        if seen is not None and seen.report.boot == report.boot and report.serial <= seen.report.serial:
            return
        if seen is not None and report.boot in {s.boot for s in self._older(report.node)}:
            return
        old = seen.report if seen else None
        told = seen.told if seen and seen.report.boot == report.boot else None
        absent_at = seen.absent_at if seen and seen.report.boot == report.boot else self.world.now
        self.table[report.node] = Seen(report, self.world.now, told, absent_at=absent_at)
        self._fold(self.table[report.node], old)
        self._send(report.node)

    def renew(self, node: str, boot: str) -> bool:
        seen = self.table.get(node)
        if not self.up or self.backlog is not None or seen is None or seen.told is None or seen.report.boot != boot:
            return False
        seen.renewed = self.world.now
        return True

    def _older(self, node: str) -> list[Told]:
        """Lives that are over, as the machine knows them."""
        member = self.job.nodes.get(node)
        return [Told(boot, 0, JobOrder()) for boot in member.past_boots] if member else []

    def _fold(self, seen: Seen, old: Report | None) -> None:
        report = seen.report
        if report.attempt == self.job.attempt:
            self._progress()
            if report.failures and (old is None or old.failures != report.failures or seen.told is None):
                self.emit(RankEnded(report.node, report.attempt, list(report.failures), 0.1))
        if seen.told is None or old is None or without(old) != without(report):
            seen.told = NodeHeard(
                report.node,
                report.boot,
                report.doing,
                report.attempt,
                report.seen,
                collected=report.collected,
                stopped_at=report.stopped_at,
                step=max(0, report.step),
                address=f"10.0.0.{ord(report.node)}",
                peer_port=4000,
                master_port=report.port,
                leaving_in_s=report.leaving_in_s,
                common=report.common,
                snapshot=report.snapshot,
                persisted=report.persisted,
            )
            self.emit(seen.told)

    def _progress(self) -> None:
        current = self.job.latest_attempt
        if current is None:
            return
        reports = [self.table[n].report for n in current.nodes if n in self.table]
        if len(reports) < len(current.nodes) or any(r.attempt != current.number for r in reports):
            return
        step, resumed = min(r.step for r in reports), reports[0].resumed
        attempt, before, _ = self.progress
        if (attempt, before) != (current.number, step):
            self.progress = (current.number, step, self.world.now)
        if step > resumed and current.started_at is None:
            self.emit(AttemptStarted(current.number, resumed + 1, resumed, f"step-{resumed}" if resumed else None))
        if step > max(resumed, self.job.best_step) and (
            step % 20 == 0 or any(r.doing is not Doing.RUNNING for r in reports)
        ):
            self.emit(ProgressVerified(current.number, step))
        newest = max((c.step for c in self.job.checkpoints), default=0)
        if self.world.saved_step > newest:
            self.emit(CheckpointCommitted(current.number, self.world.saved_step, "b", "p", 1))

    # -- time

    def _sweep(self, life: int) -> None:
        if not self.up or life != self.restarts or self.job.has_ended or self._postponed(partial(self._sweep, life)):
            return
        self._review_leases()
        for node in sorted(set(self.job.nodes) | set(self.table)):
            self._silence(node)
            told, seen = self.book.get(node), self.table.get(node)
            if told and seen and seen.report.order_serial < told.serial and self.world.now - told.sent > 1.0:
                self._send(node)
        self._judge_hangs()
        self.world.after(SWEEP_S, lambda: self._sweep(life))

    def _review_leases(self) -> None:
        """As the real coordinator does it."""
        current, now = self.job.latest_attempt, self.world.now
        if current is None or current.down or len(current.assignments) == 1:
            return
        absent = [one for one in map(self._absence, current.nodes) if one is not None]
        witness = leases.Witness(now, now)
        if known := [self.table[node] for node in current.nodes if node in self.table]:
            seen = max(known, key=lambda one: one.heard)
            still_s = seen.report.still_s if seen.report.attempt == current.number else math.inf
            witness = leases.Witness(max(seen.heard - still_s, seen.absent_at), seen.heard)
        extended = leases.extended_leases(absent, witness, now, self.world.lease_s)
        if extended != current.extended:
            self.emit(LeasesExtended(current.number, sorted(extended)))
        for one in absent:
            if leases.is_proved_down(one, witness) and not (seen := self.table[one.node]).silent:
                seen.silent, seen.told = True, None
                self.emit(NodeSilent(one.node, seen.report.boot))

    def _absence(self, node: str) -> leases.Absence | None:
        seen, now, lost = self.table.get(node), self.world.now, nodes.is_lost(self.job, self.job.nodes[node])
        if seen is None:
            return leases.Absence(node, -math.inf, is_declared_lost=lost)
        if seen.died is None and not self.agents[node].up and not self.world.is_cut(node):
            seen.died = now
        if now - seen.heard >= leases.ABSENT * self.world.lease_s:
            seen.absent_at = now
        elif seen.died is None and not seen.gone:
            return None
        return leases.Absence(node, max(seen.heard, seen.renewed), seen.died, lost)

    def _silence(self, node: str) -> None:
        seen, agent = self.table.get(node), self.agents[node]
        if seen is None or seen.silent or self.world.now - seen.renewed < self.world.lease_s:
            return
        closed = not agent.up or (self.world.is_cut(node) and self.world.now - seen.heard > 1.5)
        if closed and not seen.gone and self.world.chance.random() < 0.3:
            seen.gone, seen.told = True, None
            self.emit(NodeGone(node, seen.report.boot, "its connection ended"))
        if self.world.now >= seen.heard + self.world.lease_s and (meant := self._meant(node)) is not Silence.UNCLEAR:
            seen.silent, seen.told = True, None
            self.emit(NodeSilent(node, seen.report.boot, together=meant is Silence.TOGETHER))

    def _meant(self, node: str) -> Silence:
        """As the real coordinator asks it."""
        assigned = self.job.latest_attempt.nodes if self.job.latest_attempt is not None else ()
        if node not in assigned or len(assigned) == 1:
            return Silence.LOST
        others = [self.table[name] for name in assigned if name != node and name in self.table]
        meant = silence.classify_silence(
            [self.world.now - one.heard + one.report.quiet_s for one in others if not one.silent], self.world.lease_s
        )
        stalled_peer = any(self.world.now - one.renewed < self.world.lease_s for one in others)
        return Silence.UNCLEAR if meant is Silence.TOGETHER and stalled_peer else meant

    def _judge_hangs(self) -> None:
        current = self.job.latest_attempt
        if current is None or self.job.stage not in TRAINING | LEAVING:
            self.suspected = False
            return
        attempt, step, since = self.progress
        training = self.world.training.get(current.number)
        silent = any(n not in self.table or self.world.now - self.table[n].heard > OLD_S for n in current.nodes)
        if silent:  # the ranks may only be waiting for the network
            self.progress = (attempt, step, self.world.now)
        limit = HANG_S if current.started_at is not None else 2 * HANG_S
        stuck = attempt == current.number and self.world.now - since >= limit and training is not None and not silent
        stuck = stuck and all(self.table[n].report.doing is Doing.RUNNING for n in current.nodes)
        if stuck != self.suspected:
            self.suspected = stuck
            provable = self.world.chance.random() < 0.5
            self.emit(
                Suspected(
                    current.number,
                    [0],
                    "not-arrived",
                    provable,
                    f"rank 0 not there at step {step}",
                    ["the others wait"],
                    step=step,
                    cleared=not stuck,
                    blind_s=HANG_S,
                )
            )


def _short(event: Event) -> str:
    text = str(event)
    return text if len(text) < 160 else text[:157] + "..."
