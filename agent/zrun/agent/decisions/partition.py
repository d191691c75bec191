"""Decides whether an unreachable coordinator is down or this node is partitioned, from the peers' replies.

Training continues while the ranks complete collectives with all other nodes, or if all peers reply and none can reach
the coordinator. Otherwise the node stops its workers before its lease expires. A stall of this process counts as at
most half a second, so it cannot cause a timeout.

With a lease of 60 s, counted from the last report that the coordinator has acknowledged:

    0 s     IN_TOUCH
    18 s    DOUBT: the agent pings its peers, the attempt's other nodes, once per tenth of a lease
    36 s    if all peers share the outage, the lease stops running out
    51 s    the decision:
              COORDINATOR_AWAY   all peers reply, and none reaches the coordinator: training goes on
              TRAINING           otherwise, if all ranks have shared a collective within 51 s: training goes on
              CUT_OFF            otherwise: the node kills its ranks
    60 s    the coordinator may replace the node
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from zrun.wire.order import Lease, Order

LONGEST_TICK_S: Final = 0.5
DOUBT: Final = 0.3
"""The fraction of a lease without contact after which the node begins to ping its peers."""
DECIDE: Final = 0.85
"""The fraction of a lease at which the node decides. The rest is reserved for killing the workers."""
PEER_TIMEOUT_FRACTION: Final = 0.4
"""A peer that has not replied for this fraction of a lease is unreachable."""
CONTACT_LEAD_FRACTION: Final = 0.35
"""A peer whose last contact is later than this node's by this fraction of a lease does not share the outage."""
CONCLUSIVE_FRACTION: Final = 0.6
"""After this fraction of a lease, the peers' replies show whether they share the outage."""
RETURN_S: Final = 10.0
"""How long all agents may take to reconnect after a coordinator outage."""
REPORT_FRACTION: Final = 0.2
"""The longest report interval, as a fraction of the lease."""
SLOW_REPORT_FRACTION: Final = 0.1
"""The report interval while acknowledgements are late, as a fraction of the lease."""
REPORT_S: Final = 1.0
LEAVING_S: Final = 8.0
"""A node that is shutting down decides after this long. Slurm's default notice of 30 s is shorter than a lease."""


class Connectivity(StrEnum):
    IN_TOUCH = "in touch"
    DOUBT = "in doubt"
    COORDINATOR_AWAY = "the coordinator is away"
    TRAINING = "the ranks still work together"
    CUT_OFF = "cut off"


@dataclass(frozen=True, slots=True)
class Assessment:
    connectivity: Connectivity
    why: str = ""


@dataclass(slots=True)
class _Peer:
    """What a peer's replies have shown. All times are on the detector's `elapsed` clock."""

    answered: float
    """When its latest reply arrived."""
    last_contact: float
    """The peer's last contact with the coordinator, as the peer reported it."""
    connected_since: float | None = None
    """Since when the peer has been in contact; None if it has lost contact too."""


def requires_lease(order: Order) -> bool:
    """Whether the order runs an attempt that can be moved elsewhere if this node stops responding."""
    return any(desired.run is not None and desired.run.lease is not Lease.NONE for desired in order.jobs.values())


def report_interval_s(quiet_s: float, lease_s: float) -> float:
    """Return how often a node under a lease reports, if its last acknowledged report is `quiet_s` old.

    Late acknowledgements slow it down, to relieve the coordinator: with a lease of 60 s, from 1 s to 6 s after 12 s.
    """
    usual_s = min(REPORT_S, max(0.1, REPORT_FRACTION * lease_s))
    return usual_s if quiet_s < REPORT_FRACTION * lease_s else max(usual_s, SLOW_REPORT_FRACTION * lease_s)


class PartitionDetector:
    """Tracks one agent's contact with the coordinator and its peers. `now` is monotonic time.

    The agent calls `tick` regularly, which advances `elapsed`, a clock that leaves out the agent's own stalls. The
    lease began when the newest acknowledged report was sent. During an outage, the detector collects the peers'
    replies, and `assess` draws the conclusion.
    """

    def __init__(self, now: float) -> None:
        self._monotonic_now = now
        self.elapsed = 0.0
        self._contact_elapsed = 0.0
        """When the last acknowledged report was sent, on the `elapsed` clock."""
        self._contact_monotonic = now
        """`_contact_elapsed` in monotonic time, which includes stalls."""
        self._sent: dict[int, tuple[float, float]] = {}
        """When each report was sent, by serial number: on the `elapsed` clock, and in monotonic time."""
        self._peers: dict[tuple[str, str], _Peer] = {}
        """The peers that have replied during this outage, by (job, node name)."""
        self._lease_s = 0.0
        """The length of the lease, as of the peers' last reply."""
        self._leaving_since = math.inf

    def tick(self, now: float) -> None:
        self.elapsed += min(max(now - self._monotonic_now, 0.0), LONGEST_TICK_S)
        self._monotonic_now = now

    @property
    def since_contact_s(self) -> float:
        """Seconds since the last acknowledged report was sent, which is when the lease began."""
        return self.elapsed - self._contact_elapsed

    def record_report_sent(self, serial: int) -> None:
        self._sent[serial] = (self.elapsed, self._monotonic_now)

    def record_ack(self, serial: int) -> None:
        if serial not in self._sent:  # for example, a later report has been acknowledged already
            return
        sent_elapsed, sent_monotonic = self._sent[serial]
        if sent_elapsed < self._contact_elapsed:  # the lease's start must never move back
            return

        self._contact_elapsed = sent_elapsed
        self._contact_monotonic = sent_monotonic
        self._sent = {number: sent for number, sent in self._sent.items() if number >= serial}
        # The outage is over, and the peers' replies can go, only if this report is a recent one. When a link heals,
        # the oldest report is acknowledged first.
        if self.since_contact_s < CONCLUSIVE_FRACTION * self._lease_s:
            self._peers.clear()

    def record_peer_reply(self, job: str, peer: str, age_s: float, lease_s: float) -> None:
        """Record a peer's reply that its last contact with the coordinator was `age_s` ago."""
        self._lease_s = lease_s
        last_contact = self.elapsed - age_s
        in_touch = age_s < DECIDE * lease_s
        known = self._peers.get((job, peer))
        if known is None:
            # A peer that is in touch at its first reply counts as connected throughout this node's outage.
            connected_since = self._contact_elapsed if in_touch else None
            self._peers[job, peer] = _Peer(self.elapsed, last_contact, connected_since)
            return

        known.answered = self.elapsed
        known.last_contact = max(known.last_contact, last_contact)
        if not in_touch:
            known.connected_since = None
        elif known.connected_since is None:
            known.connected_since = self.elapsed

    def too_late(self, lease_s: float) -> bool:
        """Whether an order arriving now may be older than the lease, so that this node may have been replaced.

        Call this after processing the acknowledgment in the order's frame.
        """
        return self._monotonic_now - self._contact_monotonic >= DECIDE * lease_s

    def lease_began(self, job: str, peers: Sequence[str], lease_s: float, joint_at: float = -math.inf) -> float:
        """Return the monotonic start of the lease. No lease runs out while all peers confirm a coordinator outage.

        `joint_at` is the monotonic time of the ranks' last collective with all `peers`, which renews the lease too.
        """
        coordinator_is_away = (
            self.since_contact_s >= CONCLUSIVE_FRACTION * lease_s
            and self._assess_outage(job, peers, lease_s).connectivity is Connectivity.COORDINATOR_AWAY
        )
        if coordinator_is_away:
            return self._monotonic_now
        if peers:
            return max(self._contact_monotonic, joint_at)
        return self._contact_monotonic

    def assess(self, job: str, peers: Sequence[str], lease_s: float, joint_at: float = -math.inf) -> Assessment:
        """Assess connectivity. `peers` are the attempt's other nodes; without any, an outage counts as a partition.

        `joint_at` is the monotonic time of the last collective with all of them, which renews the lease.
        """
        if self.since_contact_s < DOUBT * lease_s:
            return Assessment(Connectivity.IN_TOUCH)
        if self.since_contact_s < DECIDE * lease_s:
            return Assessment(Connectivity.DOUBT)
        outage = self._assess_outage(job, peers, lease_s)
        if outage.connectivity is Connectivity.CUT_OFF and peers and self._monotonic_now - joint_at < DECIDE * lease_s:
            return Assessment(Connectivity.TRAINING, f"{outage.why}; the ranks still complete collectives together")
        return outage

    def begin_leaving(self) -> None:
        """Record that this node has just been told to shut down."""
        self._leaving_since = self.elapsed

    @property
    def is_leaving(self) -> bool:
        return self._leaving_since < math.inf

    def describe_lost_save(self, job: str, peers: Sequence[str], joint_at: float) -> str:
        """Return why a node that is shutting down can expect no final save, or "".

        That is so once the coordinator, one of the peers and the collectives have all been silent for LEAVING_S after
        `begin_leaving`.
        """
        if min(self.elapsed - self._leaving_since, self.since_contact_s, self._monotonic_now - joint_at) < LEAVING_S:
            return ""
        for name in peers:
            peer = self._peers.get((job, name))
            if peer is None or self.elapsed - peer.answered >= LEAVING_S:
                return f"it is shutting down, and neither the coordinator nor node {name} answers"
        return ""

    def _assess_outage(self, job: str, peers: Sequence[str], lease_s: float) -> Assessment:
        """Return COORDINATOR_AWAY if every peer replies and shares the outage, and otherwise CUT_OFF."""
        silence = f"the coordinator has not answered for {self.since_contact_s:.1f} s"
        if not peers:
            return Assessment(Connectivity.CUT_OFF, f"{silence}, and this job may be moved (restart.fence: lease)")

        for name in peers:
            peer = self._peers.get((job, name))
            if peer is None or self.elapsed - peer.answered > PEER_TIMEOUT_FRACTION * lease_s:
                return Assessment(Connectivity.CUT_OFF, f"{silence}, nor has node {name}")
            if self._proves_partition(peer, lease_s):
                return Assessment(Connectivity.CUT_OFF, f"{silence}, but node {name} can reach it")
        return Assessment(Connectivity.COORDINATOR_AWAY, f"{silence}; it is also unreachable from {', '.join(peers)}")

    def _proves_partition(self, peer: _Peer, lease_s: float) -> bool:
        """Whether the peer's contact with the coordinator shows that the fault is in this node's own connection."""
        # Nodes report at different moments, so a slightly later contact (21 s of a 60 s lease) proves nothing.
        had_later_contact = peer.last_contact - self._contact_elapsed > CONTACT_LEAD_FRACTION * lease_s
        if not had_later_contact:
            return False
        if peer.connected_since is None:
            return False  # the peer has since lost contact too

        never_lost_contact = peer.connected_since <= self._contact_elapsed
        if never_lost_contact:
            return True

        # The coordinator was away and has returned. Agents reconnect one by one, so give this node time to follow.
        return self.elapsed - peer.connected_since >= max(RETURN_S, DECIDE * lease_s)
