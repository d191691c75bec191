"""Carries out node checks, which find faulty nodes by running a computation and an all-reduce on pairs of them.

A check may run before a job starts, after an incident, periodically on a job's idle spare nodes, or for `zrun doctor`.
decisions/scheduling/node_check.py chooses the pairs and judges the results, and this module talks to the agents.

Only a check's verdict is journaled. A restarted coordinator runs an unfinished check again.
"""

import secrets
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

from zrun.coordinator.cluster.state import ClusterState
from zrun.coordinator.jobs.record import JobRecord
from zrun.coordinator.nodes.eligibility import SILENT_S
from zrun.decisions.events import NodesChecked, SparesFailed
from zrun.decisions.job.membership.addresses import choose_addresses
from zrun.decisions.job.membership.exclusion import can_replace
from zrun.decisions.job.membership.node_faults import (
    SPARE_CHECK_S,
    incident_under_check,
    nodes_under_start_check,
    spares_to_check,
)
from zrun.decisions.job.membership.silence import RECONNECT_S
from zrun.decisions.job.state import Member
from zrun.decisions.scheduling.node_check import CheckVerdict
from zrun.decisions.scheduling.running_check import Check, PairTest
from zrun.spec.job import NODE_CHECK_S
from zrun.wire.node_check import CheckOutcome, PairCheck
from zrun.wire.order import Examine
from zrun.wire.report import Examined

_ABSENT_S: Final = 10 * SILENT_S
"""A node that has not reported for this long counts as absent from a check."""


@dataclass(frozen=True, slots=True)
class CheckSettings:
    """How the agents run a test: in the environment of `job`, or without a job with `python` in `workdir`."""

    timeout_s: float
    job: str = ""
    python: str = ""
    workdir: str = ""
    interface: str = "auto"
    max_gpus: int | None = None


class NodeCheck:
    """One check in progress. Pass it the agents' replies, and poll it until it has a verdict.

    Nodes are tested in pairs, which the pure `Check` chooses. The first node of a pair is asked first, and replies with
    the port on which it waits. The second is then sent to that port, and both report their outcome.

    `replaceable` tells whether the job can do without some nodes. If so, the check need not await their overdue tests.
    """

    def __init__(
        self,
        cluster: ClusterState,
        nodes: Sequence[Member],
        settings: CheckSettings,
        replaceable: Callable[[Collection[str]], bool] | None = None,
    ) -> None:
        self._cluster = cluster
        self._settings = settings
        self._nodes = {node.name: node for node in nodes}
        self._addresses = choose_addresses(nodes, settings.interface)
        self._check = Check(list(self._nodes), settings.timeout_s, cluster.clock.now(), replaceable)
        self._tests: dict[int, PairTest] = {}
        """The tests by their request number, which the agents' replies repeat."""
        self._asked: set[tuple[int, str]] = set()
        """The request number and node of each request that was sent."""
        self._start_new_tests()

    def take(self, node: str, reply: Examined) -> None:
        """Handle an agent's reply, unless it belongs to another check."""
        if (reply.number, node) not in self._asked:
            return

        test = self._tests[reply.number]
        now = self._cluster.clock.now()
        if reply.check_reducing:
            # The node has entered the all-reduce.
            test.entered_all_reduce_at.setdefault(node, now)
        elif reply.check_port:
            # The first node is listening, so the second can connect.
            second_node = test.nodes[1]
            if (reply.number, second_node) not in self._asked:
                self._ask(reply.number, second_node, reply.check_port)
        else:
            # The node has finished.
            test.record(node, reply.check or CheckOutcome("startup", "its agent is too old for this check"), now)

    def poll(self) -> CheckVerdict | None:
        verdict = self._check.poll(self._cluster.clock.now(), self._is_present)
        if verdict is None:
            self._start_new_tests()
        return verdict

    def _start_new_tests(self) -> None:
        # `Check` only appends to its tests, so those beyond our count are new.
        for test in self._check.tests[len(self._tests) :]:
            number = secrets.randbits(62)  # so that a late reply to a previous coordinator matches no request
            self._tests[number] = test
            self._ask(number, test.nodes[0], 0)

    def _ask(self, number: int, node: str, port: int) -> None:
        """Send a node its part of a test. `port` is 0 for the first node, which chooses the port."""
        pair = self._tests[number].nodes
        settings = self._settings
        if (link := self._cluster.agent_links.get(node)) is None:
            return  # its agent is disconnected, which `Check` learns through `_is_present`

        addresses = self._addresses[pair[0]], self._addresses[pair[1]]
        gpus = min(map(self._count_gpus, pair))
        devices = self._nodes[node].devices
        check = PairCheck(addresses, settings.timeout_s, port, gpus, settings.job, devices, report_reducing=True)
        self._asked.add((number, node))
        link.send(Examine(number, settings.python, settings.workdir, check=check))

    def _count_gpus(self, node: str) -> int:
        devices = self._nodes[node].devices
        count = self._cluster.node_table.nodes[node].vitals.gpus if devices is None else len(devices)
        return min(count, self._settings.max_gpus or count)

    def _is_present(self, node: str) -> bool:
        cluster = self._cluster
        return (
            node in cluster.agent_links
            and cluster.silence_clock.now - cluster.node_table.nodes[node].reported_at < _ABSENT_S
        )


@dataclass(slots=True)
class _SpareCheck:
    """The periodic check of one job's spare nodes: when the next is due, and which is running since which attempt."""

    due: float = 0.0
    check: NodeCheck | None = None
    attempt: int = 0


class NodeChecks:
    """All checks in progress. The coordinator polls them periodically, and journals the events that it gets back."""

    def __init__(self, cluster: ClusterState) -> None:
        self._cluster = cluster
        self._started = cluster.clock.now()
        self._job_checks: Mapping[tuple[str, int], NodeCheck] = {}
        """The running checks by job and incident number. The check before a start has the number 0."""
        self._spare_checks: dict[str, _SpareCheck] = {}
        self.requested_checks: set[NodeCheck] = set()
        """Checks that API requests are waiting for."""

    def take(self, node: str, reply: Examined) -> None:
        of_spares = (periodic.check for periodic in self._spare_checks.values() if periodic.check is not None)
        for check in (*self._job_checks.values(), *of_spares, *self.requested_checks):
            check.take(node, reply)

    def poll_jobs(self) -> list[tuple[str, NodesChecked]]:
        """Start the checks that jobs wait for, drop abandoned ones, and return the events of finished ones."""
        running = {}
        events = []
        for job in self._cluster.unfinished_jobs.values():
            incident = incident_under_check(job.state)
            if incident is None and not nodes_under_start_check(job.state):
                continue  # the job waits for no check, neither after an incident nor before its start

            number = incident.number if incident is not None else 0
            if (check := self._job_checks.get((job.id, number)) or self._start(job)) is None:
                continue  # its nodes may still be reconnecting, so the next poll tries again
            if (verdict := check.poll()) is None:
                running[job.id, number] = check
            else:
                events.append((job.id, _as_event(number, verdict)))
        self._job_checks = running
        return events

    def poll_spares(self) -> list[tuple[str, SparesFailed]]:
        """Check each job's spares when due, and return the events of the checks that found a fault."""
        now = self._cluster.clock.now()
        events = []
        # Add an entry for each new job, and drop those of the jobs that have ended.
        self._spare_checks = {
            name: self._spare_checks.get(name) or _SpareCheck() for name in self._cluster.unfinished_jobs
        }
        for name, periodic in self._spare_checks.items():
            job = self._cluster.unfinished_jobs[name]
            spares = spares_to_check(job.state)
            if not spares or periodic.attempt != job.state.attempt:
                periodic.check = None  # abandon it: a restart of the job may have put the spares to work

            if periodic.check is None and now >= periodic.due:
                ready_spares = self._connected(job, spares)
                if len(ready_spares) > 1:  # a test needs a pair
                    periodic.check = self._create_check(job, ready_spares)
                    periodic.attempt = job.state.attempt

            if periodic.check is not None and (verdict := periodic.check.poll()) is not None:
                periodic.check = None
                periodic.due = now + SPARE_CHECK_S
                if verdict.faulty_nodes:
                    events.append((name, SparesFailed(verdict.faulty_nodes)))
        return events

    def _start(self, job: JobRecord) -> NodeCheck | None:
        """Begin a job's check, or return None while its nodes may still be reconnecting to a restarted coordinator.

        Before a start, it covers the nodes that were chosen. After an incident, it covers those of the last attempt and
        the spares.
        """
        cluster = self._cluster
        state = job.state
        starting_nodes = nodes_under_start_check(state)
        previous_nodes = (*state.latest_attempt.nodes, *state.spares) if state.latest_attempt is not None else ()
        # An agent knows the job only once it has been sent an order for it.
        names = [name for name in starting_nodes or previous_nodes if state.nodes[name].order is not None]

        ready = self._connected(job, names)
        if len(ready) < len(names) and cluster.clock.now() - self._started < RECONNECT_S:
            return None
        # After an incident, a node whose test is overdue may be set aside if the job can replace it.
        return self._create_check(job, ready, may_set_aside=not starting_nodes)

    def _connected(self, job: JobRecord, names: Sequence[str]) -> list[Member]:
        """Return the nodes whose agents know the job and can be reached."""
        nodes = [
            job.state.nodes[name] for name in names if name in self._cluster.agent_links and name in job.allocated_nodes
        ]
        # A node is `fresh` if it has reported since this coordinator started.
        return [node for node in nodes if node.fresh and node.order is not None]

    def _create_check(self, job: JobRecord, nodes: Sequence[Member], *, may_set_aside: bool = False) -> NodeCheck:
        attempt = job.state.latest_attempt
        # Test no more GPUs of a node than the job has ranks there, if that number is known.
        if attempt:
            max_gpus = min(attempt.ranks.values(), default=None)
        else:
            max_gpus = job.spec.nproc_per_node if isinstance(job.spec.nproc_per_node, int) else None
        settings = CheckSettings(
            job.spec.watchdog.node_check_s or NODE_CHECK_S,
            job.id,
            interface=job.spec.placement.interface,
            max_gpus=max_gpus,
        )
        return NodeCheck(self._cluster, nodes, settings, partial(can_replace, job.state) if may_set_aside else None)


def _as_event(incident: int, verdict: CheckVerdict) -> NodesChecked:
    return NodesChecked(
        incident,
        verdict.summary,
        faulty=verdict.faulty_nodes,
        links=verdict.failed_links,
        set_aside=verdict.set_aside,
        unclear=verdict.inconclusive_nodes,
        bandwidths=verdict.bandwidths,
        slow=verdict.slow_nodes,
    )
