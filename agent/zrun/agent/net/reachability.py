"""Monitors contact with the coordinator and peers, and reports which jobs must stop because of a partition.

A node that is cut off must stop its ranks before the coordinator gives their work to another node. This module gathers
the evidence, and the PartitionDetector in agent/decisions/partition.py decides. The evidence is:

- `since_contact_s`, the time since the last contact with the coordinator;
- the replies to pings of the *peers*, the attempt's other nodes, each of which tells its own `since_contact_s`;
- the last *joint* collective, in which the ranks of all nodes took part.
"""

import math
import time
from collections.abc import Sequence
from typing import Final

from structlog.typing import FilteringBoundLogger

from zrun.agent.decisions.joint_progress import JointProgress
from zrun.agent.decisions.partition import DOUBT, Connectivity, PartitionDetector, report_interval_s
from zrun.agent.decisions.snapshots import has_snapshot
from zrun.agent.decisions.state import NodeState
from zrun.agent.net.peers import PeerGroup, PeerPort
from zrun.agent.net.snapshot_server import SnapshotServer
from zrun.wire.order import Lease
from zrun.wire.report import Doing

PING_FRACTION: Final = 0.1
"""Ping interval while the coordinator is silent, as a fraction of the lease."""
IDLE_PING_S: Final = 5.0
"""Ping interval in normal operation, to find a blocked port before it matters."""
LEAVING_PING_S: Final = 1.0
"""The longest ping interval while this node is shutting down."""
PEER_WARNING_S: Final = 15.0
LEAVE_LEASES: Final = 10.0
LEAVE_S: Final = 30.0
"""A partitioned agent exits after LEAVE_S or LEAVE_LEASES without contact, whichever is longer."""
PORT_TRIES: Final = 8
ACTIVE_STATES: Final = frozenset({Doing.SETUP, Doing.STARTING, Doing.RUNNING, Doing.FAILED})


class Reachability:
    """One agent's connectivity monitor.

    Each `poll` pings the peers if that is due, notes the ranks' joint collectives, and asks the PartitionDetector about
    each job that has a lease. With `alone`, no other node can join and no port is opened.
    """

    def __init__(self, log: FilteringBoundLogger, *, alone: bool = False) -> None:
        self._log = log
        self._alone = alone
        self.partition_detector = PartitionDetector(time.monotonic())
        """Its `elapsed` is the clock for the times below. That clock leaves out long stalls of the agent itself."""
        self.port = PeerPort(lambda: self.partition_detector.since_contact_s, self._record_reply)
        """The UDP port that sends and answers pings."""
        self.snapshot_server = SnapshotServer()
        """Serves this node's snapshots over TCP. It is opened here, because it has the same port number."""
        self.address = ""

        self._lease_s = 3.0
        self._pinged_at = -math.inf
        self._answered_at: dict[tuple[str, int, str], float] = {}
        """When each peer last answered, by job, attempt and node. It is infinite after a warning about that peer."""
        self._groups: list[PeerGroup] = []
        """The nodes of each active attempt that has a lease."""
        self._joint: dict[tuple[str, int], JointProgress] = {}
        """By job and attempt."""
        self._has_logged_outage = False
        """The ranks are running on without a coordinator, and that has been logged."""
        self._was_cut_off = False
        """A job was cut off, and contact with the coordinator has not returned since."""

    async def open(self, address: str) -> None:
        """Open the peer ports. The local address of the first coordinator connection is advertised to peers."""
        if self.address:
            return
        if not self._alone:
            await self._open_ports(address)
        self.address = address

    async def _open_ports(self, address: str) -> None:
        for tries_left in reversed(range(PORT_TRIES)):
            try:
                await self.port.open(address)
                await self.snapshot_server.open(address, self.port.port)
                break
            except OSError as error:  # the port may be free for UDP but not for TCP; try another
                self.port.close()
                if not tries_left:
                    self._log.warning("cannot open peer port", address=address, error=str(error))

    @property
    def beat_s(self) -> float | None:
        """The report interval, or None for the default."""
        return report_interval_s(self.partition_detector.since_contact_s, self._lease_s) if self._groups else None

    def poll(self, states: Sequence[NodeState], lease_s: float) -> dict[str, str]:
        """Return the jobs from which this node is partitioned, with reasons. Called on every loop iteration."""
        self._lease_s = lease_s
        self.partition_detector.tick(time.monotonic())
        self._observe_ranks(states)

        leased = [
            (state.doing, PeerGroup(state.job, plan))
            for state in states
            if (plan := state.record.plan) is not None and plan.lease is not Lease.NONE
        ]
        self._groups = [group for doing, group in leased if doing in ACTIVE_STATES]
        # A node whose ranks have finished no longer pings, but still answers the nodes that are running.
        self.port.serve([group for doing, group in leased if doing in ACTIVE_STATES | {Doing.FINISHED}])
        self._ping_peers()

        cut_off = self._find_lost_saves(states)
        why_continuing = ""
        for group in self._groups:
            # Only a SHARED lease lets ranks run on without a coordinator. For a STRICT one, the peers do not count.
            peers = group.others if group.plan.lease is Lease.SHARED else []
            assessment = self.partition_detector.assess(
                group.job, peers, lease_s, self._joint_at(group.job, group.plan.attempt)
            )
            if assessment.connectivity is Connectivity.CUT_OFF:
                cut_off[group.job] = assessment.why
            elif assessment.connectivity in (Connectivity.COORDINATOR_AWAY, Connectivity.TRAINING):
                why_continuing = assessment.why

        if why_continuing and not self._has_logged_outage:
            self._log.warning("continuing without coordinator", why=why_continuing)
        self._has_logged_outage = bool(why_continuing)
        self._was_cut_off = bool(cut_off) or (self._was_cut_off and self._is_coordinator_silent())
        return cut_off

    def _is_coordinator_silent(self) -> bool:
        """Whether the last contact is at least the fraction DOUBT of a lease ago."""
        return self.partition_detector.since_contact_s >= DOUBT * self._lease_s

    def _find_lost_saves(self, states: Sequence[NodeState]) -> dict[str, str]:
        """On a node that is shutting down, return the jobs that can no longer save together, with reasons.

        Their ranks are killed as in a partition, which leaves the remaining time for writing their snapshot to disk.
        """
        if not self.partition_detector.is_leaving:
            return {}
        with_snapshot = {state.job for state in states if has_snapshot(state)}
        reasons = {}
        for group in self._groups:
            why = self.partition_detector.describe_lost_save(
                group.job, group.others, self._joint_at(group.job, group.plan.attempt)
            )
            if why and group.job in with_snapshot:
                reasons[group.job] = why
        return reasons

    def lease_began(self, state: NodeState) -> float | None:
        """Return the monotonic start of the job's lease on this node, or None if it has none."""
        plan = state.record.plan
        if plan is None or plan.lease is Lease.NONE or state.doing is Doing.IDLE:
            return None
        if state.doing not in ACTIVE_STATES:
            # The training is over. The lease counts as just renewed, so that a final save needs no coordinator.
            return time.monotonic()
        peers = PeerGroup(state.job, plan).others if plan.lease is Lease.SHARED else []
        return self.partition_detector.lease_began(
            state.job, peers, self._lease_s, self._joint_at(state.job, plan.attempt)
        )

    @property
    def has_partition_timed_out(self) -> bool:
        """Whether a partition has lasted so long that the agent should exit."""
        timeout_s = max(LEAVE_S, LEAVE_LEASES * self._lease_s)
        return self._was_cut_off and self.partition_detector.since_contact_s >= timeout_s

    def _observe_ranks(self, states: Sequence[NodeState]) -> None:
        """Update the progress of each current attempt's joint collectives, and forget the other attempts."""
        known = self._joint
        self._joint = {}
        for state in states:
            key = (state.job, state.record.attempt)
            self._joint[key] = known.get(key) or JointProgress()
            # After a failure, ranks leave their collectives with an error, which would look like progress.
            if state.doing is Doing.RUNNING:
                self._joint[key].observe(state.record.living_workers)

    def _joint_at(self, job: str, attempt: int) -> float:
        """Return when the attempt's ranks last made joint progress, or -inf if that is unknown."""
        return joint.at if (joint := self._joint.get((job, attempt))) else -math.inf

    def _ping_peers(self) -> None:
        detector = self.partition_detector
        interval_s = PING_FRACTION * self._lease_s if self._is_coordinator_silent() else IDLE_PING_S
        if detector.is_leaving:
            interval_s = min(interval_s, LEAVING_PING_S)
        if detector.elapsed - self._pinged_at < interval_s:
            return

        self._pinged_at = detector.elapsed
        attempts = {(group.job, group.plan.attempt) for group in self._groups}
        self._answered_at = {key: at for key, at in self._answered_at.items() if key[:2] in attempts}
        for group in self._groups:
            self.port.ping(group)
            self._warn_unreachable(group)

    def _warn_unreachable(self, group: PeerGroup) -> None:
        """Warn once per outage about each peer that does not reply."""
        for node in group.others:
            key = (group.job, group.plan.attempt, node)
            now = self.partition_detector.elapsed
            silent_s = now - self._answered_at.setdefault(key, now)  # a new peer's silence begins with this ping
            if silent_s > PEER_WARNING_S:
                self._answered_at[key] = math.inf
                why = "without the coordinator, this node will keep its workers only while they complete collectives"
                self._log.warning("peer unreachable", job=group.job, other=node, why=why)

    def _record_reply(self, job: str, node: str, age_s: float) -> None:
        """Record a peer's reply, which says that its last contact with the coordinator was `age_s` ago."""
        group = next((group for group in self._groups if group.job == job), None)
        if group is not None:
            self._answered_at[job, group.plan.attempt, node] = self.partition_detector.elapsed
            self.partition_detector.record_peer_reply(job, node, age_s, self._lease_s)
