"""Carries out node checks for jobs, spares and `zrun doctor`. machine/scheduling/node_check.py makes the decisions.

Only a check's verdict is journaled. A restarted coordinator runs an unfinished check again.
"""

import secrets
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from zrun.coordinator.cluster.state import ClusterState
from zrun.coordinator.jobs.record import JobRecord
from zrun.coordinator.nodes.eligibility import SILENT_S
from zrun.machine.events import NodesChecked, SparesFailed
from zrun.machine.job.addresses import choose_addresses
from zrun.machine.job.node_faults import SPARE_CHECK_S, incident_under_check, spares_to_check
from zrun.machine.job.nodes import RECONNECT_S
from zrun.machine.job.state import Member
from zrun.machine.scheduling import node_check
from zrun.machine.scheduling.node_check import CheckVerdict, Pair, PairResult
from zrun.wire.node_check import CheckOutcome, PairCheck
from zrun.wire.order import Examine
from zrun.wire.report import Examined

_NO_ANSWER: Final = CheckOutcome("startup", "the agent did not answer")
_ABSENT_S: Final = 10 * SILENT_S


@dataclass(frozen=True, slots=True)
class CheckSettings:
    """`job` selects a job's environment. Without one, `python` and `workdir` apply."""

    timeout_s: float
    job: str = ""
    python: str = ""
    workdir: str = ""
    interface: str = "auto"
    max_gpus: int | None = None


@dataclass(slots=True)
class _PairRun:
    nodes: Pair
    asked: set[str] = field(default_factory=set)
    outcomes: dict[str, CheckOutcome] = field(default_factory=dict)


class NodeCheck:
    """One check in progress. Pass it the agents' replies, and poll it until it has a verdict."""

    def __init__(self, cluster: ClusterState, nodes: Sequence[Member], settings: CheckSettings) -> None:
        self._cluster, self._settings = cluster, settings
        self._nodes = {node.name: node for node in nodes}
        self._addresses = choose_addresses(nodes, settings.interface)
        self._results: list[PairResult] = []
        self._round = 0
        self._begin_round(node_check.first_round(list(self._nodes)))

    def take(self, node: str, reply: Examined) -> None:
        run = self._runs.get(reply.number)
        if run is None or node not in run.asked:
            return
        if not reply.check_port:
            run.outcomes[node] = reply.check or CheckOutcome("startup", "its agent is too old for this check")
        elif run.nodes[1] not in run.asked:
            self._ask(reply.number, run.nodes[1], reply.check_port)

    def poll(self) -> CheckVerdict | None:
        awaited = (node for run in self._runs.values() for node in run.asked if node not in run.outcomes)
        if self._cluster.clock.now() < self._deadline and any(map(self._is_present, awaited)):
            return None
        for run in self._runs.values():
            first, second = (run.outcomes.get(node, _NO_ANSWER) for node in run.nodes)
            self._results.append(PairResult(run.nodes, (first, second)))
        if self._round == node_check.ROUNDS:
            return node_check.evaluate(list(self._nodes), self._results)
        self._begin_round(node_check.second_round(list(self._nodes), self._results))
        return self.poll()

    def _begin_round(self, pairs: Sequence[Pair]) -> None:
        self._round += 1
        self._deadline = self._cluster.clock.now() + node_check.round_limit_s(self._settings.timeout_s)
        # Random numbers, so that a late reply to a previous coordinator matches no request.
        self._runs: dict[int, _PairRun] = {secrets.randbits(62): _PairRun(pair) for pair in pairs}
        for number, run in self._runs.items():
            self._ask(number, run.nodes[0], 0)

    def _ask(self, number: int, node: str, port: int) -> None:
        run, settings = self._runs[number], self._settings
        if (link := self._cluster.links.get(node)) is None:
            return
        addresses = self._addresses[run.nodes[0]], self._addresses[run.nodes[1]]
        gpus = min(map(self._count_gpus, run.nodes))
        check = PairCheck(addresses, settings.timeout_s, port, gpus, settings.job, self._nodes[node].devices)
        run.asked.add(node)
        link.send(Examine(number, settings.python, settings.workdir, check=check))

    def _count_gpus(self, node: str) -> int:
        devices = self._nodes[node].devices
        count = self._cluster.table.nodes[node].vitals.gpus if devices is None else len(devices)
        return min(count, self._settings.max_gpus or count)

    def _is_present(self, node: str) -> bool:
        cluster = self._cluster
        return node in cluster.links and cluster.silence.now - cluster.table.nodes[node].heard < _ABSENT_S


@dataclass(slots=True)
class _SpareCheck:
    due: float = 0.0
    check: NodeCheck | None = None
    attempt: int = 0


class NodeChecks:
    """All checks in progress."""

    def __init__(self, cluster: ClusterState) -> None:
        self._cluster = cluster
        self._started = cluster.clock.now()
        self._of_jobs: Mapping[tuple[str, int], NodeCheck] = {}
        self._of_spares: dict[str, _SpareCheck] = {}
        self.requested: set[NodeCheck] = set()
        """Checks that API requests are waiting for."""

    def take(self, node: str, reply: Examined) -> None:
        of_spares = (one.check for one in self._of_spares.values() if one.check is not None)
        for check in (*self._of_jobs.values(), *of_spares, *self.requested):
            check.take(node, reply)

    def poll_jobs(self) -> list[tuple[str, NodesChecked]]:
        """Start the checks that jobs wait for, drop abandoned ones, and return the events of finished ones."""
        running, events = {}, []
        for job in self._cluster.live.values():
            if (incident := incident_under_check(job.state)) is None:
                continue
            if (check := self._of_jobs.get((job.id, incident.number)) or self._start(job)) is None:
                continue
            if (verdict := check.poll()) is None:
                running[job.id, incident.number] = check
            else:
                events.append((job.id, NodesChecked(incident.number, verdict.summary, verdict.faulty, verdict.links)))
        self._of_jobs = running
        return events

    def poll_spares(self) -> list[tuple[str, SparesFailed]]:
        """Check each job's spares when due, and return the events of the checks that found a fault."""
        now, events = self._cluster.clock.now(), []
        self._of_spares = {name: self._of_spares.get(name) or _SpareCheck() for name in self._cluster.live}
        for name, periodic in self._of_spares.items():
            job = self._cluster.live[name]
            spares = spares_to_check(job.state)
            if not spares or periodic.attempt != job.state.attempt:
                periodic.check = None  # the restart may have interrupted it
            if periodic.check is None and now >= periodic.due and len(ready := self._connected(job, spares)) > 1:
                periodic.check, periodic.attempt = self._check(job, ready), job.state.attempt
            if periodic.check is not None and (verdict := periodic.check.poll()) is not None:
                periodic.check, periodic.due = None, now + SPARE_CHECK_S
                if verdict.faulty:
                    events.append((name, SparesFailed(verdict.faulty)))
        return events

    def _start(self, job: JobRecord) -> NodeCheck | None:
        """Check the last attempt's nodes and the spares. Returns None while they may still be reconnecting."""
        cluster, state = self._cluster, job.state
        if state.current is None:
            return None
        names = [name for name in (*state.current.nodes, *state.spares) if state.nodes[name].order is not None]
        ready = self._connected(job, names)
        if len(ready) < len(names) and cluster.clock.now() - self._started < RECONNECT_S:
            return None
        return self._check(job, ready)

    def _connected(self, job: JobRecord, names: Sequence[str]) -> list[Member]:
        """Return the nodes whose agents know the job and can be reached."""
        nodes = [job.state.nodes[name] for name in names if name in self._cluster.links and name in job.offers]
        return [node for node in nodes if node.fresh and node.order is not None]

    def _check(self, job: JobRecord, nodes: Sequence[Member]) -> NodeCheck:
        attempt = job.state.current
        settings = CheckSettings(
            job.spec.watchdog.node_check_s or 1.0,
            job.id,
            interface=job.spec.placement.interface,
            max_gpus=min(attempt.ranks.values(), default=None) if attempt else None,
        )
        return NodeCheck(self._cluster, nodes, settings)
