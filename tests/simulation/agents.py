"""A simulated agent that follows orders and reports its state.

It uses the real partition logic to distinguish its own isolation from a coordinator outage.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

from tests.simulation.world import STEP_S, Training, World

from zrun.agent.decisions.partition import DOUBT, Connectivity, PartitionDetector
from zrun.agent.shim.lease import LeaseGuard
from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.wire.order import CommonStep, End, JobOrder, LaunchPlan, Lease
from zrun.wire.report import CommonAnswer, Doing, MemoryCopy, Persisted

BEAT_S = 0.6
ECHO = "Connection closed by peer [127.0.0.1]:30127"


@dataclass(frozen=True)
class Report:
    """NodeReport and JobReport in one, as far as the story needs them."""

    node: str
    boot: str
    serial: int
    order_serial: int
    doing: Doing
    attempt: int
    seen: int
    collected: int
    step: int
    resumed: int
    stopped_at: int | None
    failures: tuple[dict[str, Any], ...]
    port: int = 0
    """Of the store, if this node hosts it."""
    leaving_in_s: float | None = None
    common: CommonAnswer | None = None
    quiet_s: float = 0.0
    still_s: float = math.inf
    """Since the last collective."""
    snapshot: MemoryCopy | None = None
    persisted: Persisted | None = None


class Agent:
    def __init__(self, world: World, name: str, submit: Callable[[Report], None]) -> None:
        self.world = world
        self.name = name
        self.submit = submit
        self.peers: dict[str, Agent] = {}
        self.renew: Callable[[str, str], bool] = lambda _node, _boot: False
        self.lives = 0
        self.up = False
        self.begin()

    def begin(self) -> None:
        """A new life, which knows nothing of the one before."""
        self.lives += 1
        self.boot = f"{self.name}{self.lives}"
        self.up = True
        self.serial = self.order_serial = 0
        self.reach = PartitionDetector(self.world.now)
        self.doing = Doing.IDLE
        self.attempt = self.seen = self.collected = 0
        self.failures: list[dict[str, Any]] = []
        self.stopped_at: int | None = None
        self.leaving_at: float | None = None
        self.common: CommonAnswer | None = None
        self.asked: CommonStep | None = None
        self.stopping = False
        self.persisted: Persisted | None = None
        self.plan: LaunchPlan | None = None
        self.hosts = False
        self.port = 0
        self.guard: LeaseGuard | None = None
        self.paused = False
        self.backlog: list[Callable[[], None]] = []
        self._every(BEAT_S, self.report)
        self._every(0.2, self.agree)
        self._every(0.2, self.check_touch)
        self._every(STEP_S, self.work)

    def _every(self, seconds: float, what: Callable[[], None]) -> None:
        boot = self.boot

        def again() -> None:
            if self.up and self.boot == boot:
                what()
                self.world.after(seconds, again)

        self.world.after(self.world.chance.random() * seconds, again)

    def _soon(self, within_s: float, what: Callable[[], None]) -> None:
        """In this life, and only while it is still about this attempt."""
        boot, attempt = self.boot, self.attempt

        def now() -> None:
            if self.paused:
                self.backlog.append(now)
            elif self.up and self.boot == boot and self.attempt == attempt:
                what()

        self.world.after(self.world.chance.random() * within_s, now)

    # -- telling

    def report(self) -> None:
        if self.paused:
            return
        self.serial += 1
        self.reach.tick(self.world.now)
        self.reach.record_report_sent(self.serial)
        training = self.training
        told = Report(
            self.name,
            self.boot,
            self.serial,
            self.order_serial,
            self.doing,
            self.attempt,
            self.seen,
            self.collected,
            training.step if training else 0,
            training.resumed if training else 0,
            self.stopped_at,
            tuple(self.failures),
            self.port if self.hosts else 0,
            None if self.leaving_at is None else max(0.0, self.leaving_at - self.world.now),
            self.common,
            self.reach.since_contact_s,
            self.world.now - training.stepped_at if training else math.inf,
            MemoryCopy(training.step, 8) if self.world.snapshots and training and self.doing is Doing.IDLE else None,
            self.persisted,
        )
        self.world.send(self.name, lambda: self.submit(told))

    @property
    def training(self) -> Training | None:
        return self.world.training.get(self.attempt)

    # -- obeying

    def receive(self, boot: str, serial: int, order: JobOrder | None, acked: int) -> None:
        if not self.up:
            return
        if self.paused:
            self.backlog.append(lambda: self.receive(boot, serial, order, acked))
            return
        if boot != self.boot and not self.world.bugs.dead_self_obeyed:
            return
        self.reach.tick(self.world.now)
        if boot == self.boot:
            self.reach.record_ack(acked)
        if order is None or serial < self.order_serial:
            return
        late = self.reach.too_late(self.world.lease_s) and not self.world.bugs.late_orders_obeyed
        if late and order.run is not None and order.run.lease is not Lease.NONE:
            return  # it is repeated if it still holds
        news = serial > self.order_serial
        self.order_serial = serial
        if news:
            self.obey(order)
            self.report()

    def obey(self, order: JobOrder) -> None:
        self.asked, self.stopping = order.common, order.ending is not None
        if order.collect > self.collected:
            number = order.collect
            self._soon(0.5, lambda: self._collected(number))
        if order.run is not None:
            if order.run.attempt > self.seen:
                self._start(order.run)
            elif order.run.attempt == self.attempt and order.run.master_port not in {0, self.port}:
                self._port_told(order.run.master_port)
            return
        self.seen = max(self.seen, order.attempt)
        if order.persist:
            self._soon(2.0, lambda: self._persist(order.persist))
        if self.world.alive.get(self.name) and order.ending is not None and order.ending.how is End.SAVE:
            if self.plan is not None and self.plan.nnodes == 1:
                self._soon(1.0, self._save_and_stop)
        elif self.doing is not Doing.IDLE:
            self.doing = Doing.STOPPING
            self._soon(0.3, self.end)

    def _persist(self, request: int) -> None:
        self.world.commit(self.training)
        self.persisted = Persisted(request, self.attempt, self.training.step)
        self.report()

    def _collected(self, number: int) -> None:
        self.collected = max(self.collected, number)
        self.report()

    def _start(self, plan: LaunchPlan) -> None:
        self.seen = self.attempt = plan.attempt
        self.failures, self.stopped_at, self.common = [], None, None
        self.doing = Doing.STARTING
        self.plan, self.hosts = plan, plan.node_rank == 0
        self.port = 0
        self.world.attempt(plan.attempt, tuple(peer.node for peer in plan.peers))
        if self.hosts:
            self._port_told(self.world.chance.randint(20000, 31999))
        elif plan.master_port:
            self._port_told(plan.master_port)

    def _port_told(self, port: int) -> None:
        """Where the store is, is known now, or has changed before any rank was there: ranks begin (again)."""
        if self.doing is not Doing.STARTING:
            return
        if self.port and not self.hosts and self.world.bugs.old_port_kept:
            return
        self.port = port
        self.world.born(self.name, self.attempt)
        if self.hosts and self.plan and self.plan.nnodes > 1 and self.world.chance.random() < self.world.taken:
            self._soon(1.0, self._port_taken)
            return
        self.world.ports[self.name] = (self.attempt, port)
        self._soon(1.0, self._running)

    def _port_taken(self) -> None:
        """torchrun found somebody else at the port it was given: another one, same attempt."""
        if self.doing is Doing.STARTING:
            self.world.tell(f"{self.name}: port {self.port} is taken")
            self._port_told(self.port % 31999 + 1)
            self.report()

    def _running(self) -> None:
        """Ranks are there once all nodes found the store."""
        if self.doing is Doing.STARTING and self.training and not self.world.meet(self.training):
            self._soon(0.5, self._running)
        elif self.doing is Doing.STARTING:
            self.doing = Doing.RUNNING
            self.report()

    def agree(self) -> None:
        """On the step at which the ranks of all nodes stop together; each node sees a little later than the others."""
        ask, training = self.asked, self.training
        if self.paused or ask is None or training is None or not self.world.alive.get(self.name):
            return
        if self.doing is Doing.STARTING:
            self.end()
        elif self.doing is Doing.RUNNING and (self.common is None or self.common.sequence < ask.sequence):
            self._answer(ask, training)
        elif ask.confirmed and self.world.promised.get(self.name) == (training.attempt, training.step):
            met = self.world.met.setdefault((training.attempt, training.step), set())
            met.add(self.name)
            if met == set(training.nodes):
                self.world.promised.pop(self.name)
                self._save_together(training)

    def _save_together(self, training: Training) -> None:
        if self.stopping:
            self._save_and_stop()
        else:
            self.world.commit(training)

    def _answer(self, ask: CommonStep, training: Training) -> None:
        still = training.step < ask.step
        if still:
            own = ask.step + 1 if self.hosts and self.world.bugs.own_stop_step else ask.step
            self.world.promised[self.name] = (training.attempt, own)
        self.common = CommonAnswer(ask.sequence, ask.step if still else training.step + 1 + 2**ask.raised, agreed=still)
        self.report()

    def _save_and_stop(self) -> None:
        training = self.training
        if training is None or self.doing is not Doing.RUNNING:
            self.end()
            return
        self.world.commit(training)
        self.world.dead(self.name)
        self.stopped_at = training.step
        self.doing = Doing.IDLE
        self.report()

    def end(self) -> None:
        self.world.dead(self.name)
        self.doing = Doing.IDLE
        self.report()

    # -- living

    def work(self) -> None:
        """Steps are made by the first node for all; then each looks at what became of its own ranks."""
        training = self.training
        if training is None or self.doing is not Doing.RUNNING:
            return
        if self.world.now < self.world.data_away_until:
            self._miss_data(training)
            return
        if training.nodes[0] == self.name:
            self.world.steps(training)
        if training.step >= self.world.total_steps:
            self.world.dead(self.name)
            self.doing = Doing.IDLE if self.stopping else Doing.FINISHED  # an ending in force is obeyed to its end
            self.report()
        elif any(self._peer_failed(peer, training) for peer in training.nodes) and self.world.chance.random() < 0.5:
            self.fail(FailureKind.RAISED, exception="RuntimeError", message=ECHO, collective="all_reduce #17")

    def _miss_data(self, training: Training) -> None:
        """Once an error has shown the outage, a set-up may also fail with one that does not."""
        before = self.world.training.get(training.attempt - 1)
        if training.step == training.resumed and before and before.missed_data and self.world.chance.random() < 0.5:
            self.fail(FailureKind.RAISED, exception="FileNotFoundError", phase="setup")
        else:
            self.fail(FailureKind.RAISED, exception="OSError", outage="storage")
        training.missed_data = True

    def _peer_failed(self, name: str, training: Training) -> bool:
        other = self.peers[name]
        began = other.attempt == training.attempt or other.seen > training.attempt or other.attempt > 0
        return name != self.name and began and self.world.alive.get(name) != training.attempt and training.step > 0

    def fail(self, kind: FailureKind, phase: str = "step", **how: Any) -> None:
        """One rank ends badly; the others of this node are left alive until somebody says otherwise."""
        if self.doing not in {Doing.STARTING, Doing.RUNNING}:
            return
        training = self.training
        failure = Failure(
            0, self.name, kind, self.world.now, step=training.step + 1 if training else None, phase=phase, **how
        )
        self.world.tell(f"{self.name}: {failure.headline()}")
        self.failures = [*self.failures, failure.to_dict()]
        if training:
            training.broken = True
        self.doing = Doing.FAILED
        self.report()

    def check_touch(self) -> None:
        """Out of touch: is the coordinator down, or am I cut off?"""
        self._run_shim()
        if self.paused:
            return
        self.reach.tick(self.world.now)
        guard, self.guard = self.guard, None
        plan = self.plan
        if plan is None or plan.lease is Lease.NONE or self.world.bugs.no_self_stop:
            return
        if not self.world.alive.get(self.name) and self.doing is not Doing.STARTING:
            return
        others = [peer.node for peer in plan.peers if peer.node != self.name]
        if self.world.udp and self.reach.since_contact_s >= DOUBT * self.world.lease_s:
            for peer in [self.peers[name] for name in others]:
                there = peer.up and peer.attempt == self.attempt and peer.doing is not Doing.IDLE
                if there and not peer.paused and self.world.together(self.name, peer.name):
                    self.reach.record_peer_reply("job", peer.name, peer.reach.since_contact_s, self.world.lease_s)
        asked = others if plan.lease is Lease.SHARED else []
        training, ignored = self.training, self.world.bugs.progress_ignored
        joint_at = training.stepped_at - STEP_S if training and not ignored else -math.inf
        self.guard = guard or LeaseGuard(self.world.now, self.world.lease_s)
        self.guard.agent_seen(self.world.now, self.reach.lease_began("job", asked, self.world.lease_s, joint_at))
        judged = self.reach.assess("job", asked, self.world.lease_s, joint_at)
        if judged.connectivity is Connectivity.CUT_OFF:
            self.world.tell(f"{self.name}: cut off ({judged.why}), ends its own workers")
            self.world.stopped_themselves += 1
            self.end()

    def pause(self, seconds: float) -> None:
        """Stop the agent, while its shim and ranks keep running."""
        self.check_touch()
        self.world.tell(f"{self.name}: agent paused for {seconds} s")
        self.paused = True

        def resume() -> None:
            self.world.tell(f"{self.name}: agent resumed")
            self.paused, backlog, self.backlog = False, self.backlog, []
            for work in backlog:
                work()
            self.report()

        self._soon_anyhow(seconds, resume)

    def _run_shim(self) -> None:
        guard, world, now, boot = self.guard, self.world, self.world.now, self.boot
        if guard is None:
            return

        def request() -> None:
            if self.renew(self.name, boot):
                world.send(self.name, lambda: guard.renewed(now))

        if guard.begin_renewal(now):
            world.send(self.name, request)
        if guard.exceeded_s(now) and not world.bugs.shim_ignores_lease:
            world.tell(f"{self.name}: the shim kills the workers")
            self.guard = None
            self.end()

    def leave(self, within_s: float, away_s: float) -> None:
        """TERM to the agent: its node is wanted back. It goes when nothing runs there any more, or time is over."""
        self.world.tell(f"{self.name}: leaves within {within_s} s")
        self.leaving_at = until = self.world.now + within_s
        self.report()

        def look() -> None:
            if self.world.now < until and self.doing not in {Doing.IDLE, Doing.FINISHED}:
                self._soon_anyhow(0.5, look)
            else:
                self.die(away_s)

        self._soon_anyhow(1.0, look)

    def _soon_anyhow(self, seconds: float, what: Callable[[], None]) -> None:
        """In this life."""
        boot = self.boot
        self.world.after(seconds, lambda: what() if self.up and self.boot == boot else None)

    def die(self, away_s: float) -> None:
        """The agent is killed; its shim ends the workers, and only then a new life begins."""
        self.world.tell(f"{self.name}: agent killed")
        self.up = False
        gone = self.world.chance.random() * 0.3
        self.world.after(gone, lambda: self.world.dead(self.name))
        self.world.after(gone + away_s, self.begin)


def without(report: Report) -> Report:
    """The report without what is no news."""
    leaving = None if report.leaving_in_s is None else 0.0
    timeless = replace(report, serial=0, order_serial=0, leaving_in_s=leaving, quiet_s=0.0, still_s=0.0)
    return replace(timeless, step=0, resumed=0, failures=())
