"""Outgoing traffic to agents: a bounded queue per connection, each node's current order, and peer keys.

An order is a desired state, so only the latest one is ever resent.

Each start of an agent is an *incarnation*, with its own `boot` id, and an order is meant for only one of them.
"""

import asyncio
import hashlib
import hmac
import secrets
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

import msgspec

from zrun.core.auth.workload import Workload
from zrun.wire.frames import UpReader, encode
from zrun.wire.order import Down, JobConfig, JobConfigs, JobOrder, Lease, Order, PeerLists


class PeerKeys:
    """Derives the keys with which the agents of an attempt authenticate to each other.

    `secret` is the coordinator's token, so keys survive a restart without being journaled.
    """

    def __init__(self, secret: bytes) -> None:
        self._secret = hashlib.sha256(b"zrun peers\0" + secret).digest()

    def of(self, job: str, attempt: int) -> str:
        return hmac.new(self._secret, f"{job}/{attempt}".encode(), hashlib.sha256).hexdigest()

    def add_key(self, job: str, order: JobOrder) -> JobOrder:
        """Return the order with its peer key filled in. Single-node attempts need none."""
        if order.run is None or order.run.nnodes == 1:
            return order
        run = msgspec.structs.replace(order.run, key=self.of(job, order.run.attempt))
        return msgspec.structs.replace(order, run=run)


OUTBOX_FRAMES: Final = 64
"""An agent with this many unread frames is disconnected; it receives the latest state when it reconnects."""
REPEAT_S: Final = 1.0
"""Resend interval for an order that the agent has not confirmed."""
ACK_IDLE_S: Final = 5.0
"""Acknowledgement interval for an agent without a lease."""
REPORT_S: Final = 1.0
"""Longest interval between reports. Acknowledgements due later than this can wait for the next report."""
ACK_LEASE: Final = 0.1
"""Acknowledgement interval as a fraction of the lease, so that renewal comes well before expiry."""


class Link:
    """One agent's connection, from its Hello on.

    `send` queues frames, which a task in api/agents.py writes to the socket. None in the queue ends that task.
    """

    def __init__(self, node: str, boot: str, opened: float = 0.0) -> None:
        self.node = node
        self.boot = boot
        self.opened_at = opened
        """When the connection was opened, on the clock that leaves out the coordinator's own stalls."""
        self.outgoing_frames: asyncio.Queue[bytes | None] = asyncio.Queue(OUTBOX_FRAMES)
        self.closed_because = ""

        self.configured_jobs: set[str] = set()
        """Jobs whose config has been sent over this connection."""
        self.secrets_held: set[str] = set()
        """Jobs whose secrets the agent has in memory, according to its Hello."""
        self.requested_secrets: set[str] = set()

        self.workload: Workload | None = None
        """The Kubernetes workload to which the agent's token confines it, if any."""
        self.peer_lists = PeerLists()
        """Shortens orders by the peer lists that the agent already has."""
        self.report_count = 0
        self.frame_decoder = UpReader()

    def send(self, message: Down) -> None:
        """Send without blocking. A full queue closes the connection."""
        if self.closed_because:
            return
        try:
            self.outgoing_frames.put_nowait(encode(message))
        except asyncio.QueueFull:
            self.close(f"{OUTBOX_FRAMES} frames were left unread")

    def close(self, why: str) -> None:
        """Close the connection after the queued frames, which are dropped if the queue is full."""
        if self.closed_because:
            return
        self.closed_because = why
        if self.outgoing_frames.full():
            while not self.outgoing_frames.empty():
                self.outgoing_frames.get_nowait()
        self.outgoing_frames.put_nowait(None)


@dataclass(slots=True)
class NodeOrders:
    """The desired state of one agent incarnation."""

    boot: str
    serial: int = 0
    """The version of `jobs`, which `OrderBook.set_order` advances with each change."""
    jobs: dict[str, JobOrder] = field(default_factory=dict)
    sent_at: float = float("-inf")
    ack_due: float = float("-inf")
    """The time from which the agent is owed its next acknowledgement."""
    lease_s: float = 0.0
    leased: bool = False
    """The last order sent runs an attempt under a lease."""
    applied_serial: int = 0
    """The serial of the order that the agent has applied, according to its newest report."""
    has_reported: bool = False
    """Whether this incarnation has reported to this process. Until then, `boot` may be an outdated one."""


class OrderBook:
    """Holds the newest order of every node, and knows when to repeat it or to acknowledge a report.

    The agent *confirms* orders:

    1. A job's machine decides. `set_order` advances the node's `serial`, say to 5, and the node is `unconfirmed`.
    2. `send` sends order 5. The periodic checks send it again every REPEAT_S (`nodes_due_for_resend`).
    3. The agent reports that it has applied order 5, and `on_report` takes the node out of `unconfirmed`.

    The coordinator *acknowledges* reports, which renews the agent's lease. Every order counts as an acknowledgement.

    1. After each one, `note_ack_sent` sets the time of the next: 3 s later for a lease of 30 s.
    2. At each report, `owes_ack` says whether that time has come.
    3. If it will come before the next report, it goes into `ack_deadlines`, for `nodes_with_overdue_ack` to find.
    """

    def __init__(self, keys: PeerKeys | None = None) -> None:
        self.nodes: dict[str, NodeOrders] = {}
        self.unconfirmed: set[str] = set()
        """Nodes that have not confirmed their latest order."""
        self.ack_deadlines: dict[str, float] = {}
        """Node -> deadline of an acknowledgement that cannot wait for its next report."""
        self._keys = keys or PeerKeys(secrets.token_bytes(32))

    def set_order(self, node: str, boot: str, job: str, order: JobOrder) -> bool:
        """Set a job's order for a node and return whether anything changed.

        An order for a superseded agent incarnation is ignored: a job that left the node may know only the old
        incarnation, and must not erase the orders of the jobs running there now.
        """
        desired = self.nodes.get(node)
        if desired is not None and desired.has_reported and desired.boot != boot:
            return False
        if desired is None or desired.boot != boot:
            desired = self.nodes[node] = NodeOrders(boot)
        if desired.jobs.get(job) == order:
            return False

        desired.jobs[job] = order
        desired.serial += 1
        self.unconfirmed.add(node)
        return True

    def rebuild(self, orders: Iterable[tuple[str, str, str, JobOrder | None]]) -> None:
        """Rebuild from (node, boot, job, order) tuples. The latest order identifies a node's current incarnation."""
        self.nodes.clear()
        self.unconfirmed.clear()
        known = [(node, boot, job, order) for node, boot, job, order in orders if order is not None]
        # An order's `because` is the number of the event that caused it, so the newest order is given last.
        for node, boot, job, order in sorted(known, key=lambda node_order: node_order[3].because):
            self.set_order(node, boot, job, order)

    def on_report(self, node: str, boot: str, obeyed: int, reported: set[str]) -> bool:
        """Note that the agent has applied order `obeyed`, and still has the jobs `reported`.

        A job's last order tells the agent to *release* it. That order is dropped once the agent no longer reports the
        job, in which case this returns True.

        Serials are not journaled. If a restarted coordinator is at 1 and the agent reports 7, the order becomes 8.
        """
        desired = self.nodes.get(node)
        if desired is None or desired.boot != boot:
            desired = self.nodes[node] = NodeOrders(boot)
        desired.applied_serial = obeyed
        if not desired.has_reported or obeyed > desired.serial:
            # The agent follows an order from a previous or overlapping coordinator; ours must be newer.
            desired.has_reported = True
            desired.serial = max(desired.serial, obeyed)
            if desired.jobs:
                desired.serial += 1

        if desired.jobs and obeyed < desired.serial:
            self.unconfirmed.add(node)
        else:
            self.unconfirmed.discard(node)

        if obeyed >= desired.serial:
            released_jobs = [job for job, order in desired.jobs.items() if order.release and job not in reported]
            for job in released_jobs:
                del desired.jobs[job]
            return bool(released_jobs)
        return False

    def withdraw(self, node: str, job: str) -> None:
        """Remove the job from the node's orders."""
        if node in self.nodes:
            self.nodes[node].jobs.pop(job, None)

    def forget(self, node: str) -> None:
        """Remove a node that is gone permanently."""
        self.nodes.pop(node, None)
        self.unconfirmed.discard(node)
        self.ack_deadlines.pop(node, None)

    def is_job_released(self, job: str) -> bool:
        """Return whether no node has an order for this job."""
        return not any(job in desired.jobs for desired in self.nodes.values())

    def nodes_due_for_resend(self, now: float) -> list[str]:
        """Return the nodes whose order must be resent."""
        return [node for node in self.unconfirmed if now - self.nodes[node].sent_at >= REPEAT_S]

    def owes_ack(self, node: str, now: float) -> bool:
        """Return whether to acknowledge the node's report now.

        An acknowledgement that will fall due before the next report is noted in `ack_deadlines`.
        """
        desired = self.nodes[node]
        if now >= desired.ack_due:
            return True
        if desired.ack_due < now + REPORT_S:
            self.ack_deadlines[node] = desired.ack_due
        return False

    def note_ack_sent(self, node: str, now: float) -> None:
        """Note that an acknowledgement was sent, and set the time of the next one."""
        desired = self.nodes[node]
        desired.ack_due = now + (ACK_LEASE * desired.lease_s if desired.leased else ACK_IDLE_S)
        self.ack_deadlines.pop(node, None)

    def nodes_with_overdue_ack(self, now: float) -> list[str]:
        """Return the nodes whose acknowledgement is overdue."""
        return [node for node, due in self.ack_deadlines.items() if now >= due]

    def order(self, node: str, boot: str, acked: int, lease_s: float) -> Order | None:
        """Build the node's order frame, or None if its orders target another agent incarnation.

        `acked` is the serial of the report that this order acknowledges.
        """
        desired = self.nodes.get(node)
        if desired is None or desired.boot != boot:
            return None
        jobs = {job: self._keys.add_key(job, order) for job, order in desired.jobs.items()}
        return Order(boot, desired.serial, jobs, lease_s, acked)

    def send(self, link: Link, configs: list[JobConfig], acked: int, lease_s: float, now: float) -> None:
        """Send the latest order, preceded by the config of each job that is new to this connection."""
        order = self.order(link.node, link.boot, acked, lease_s)
        if order is None:
            return

        new_configs = [
            config for config in configs if config.job in order.jobs and config.job not in link.configured_jobs
        ]
        if new_configs:
            link.configured_jobs |= {config.job for config in new_configs}
            link.send(JobConfigs(new_configs))
        link.send(link.peer_lists.omit_unchanged(order))

        desired = self.nodes[link.node]
        desired.sent_at = now
        desired.lease_s = lease_s
        desired.leased = any(
            (job_order.run is not None and job_order.run.lease is not Lease.NONE)
            or (desired.leased and job_order.ending is not None)  # the lease applies until the ranks are stopping
            for job_order in order.jobs.values()
        )
        self.note_ack_sent(link.node, now)
