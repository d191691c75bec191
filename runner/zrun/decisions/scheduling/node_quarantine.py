"""Quarantines nodes that fail repeatedly, and tracks drained nodes and join tokens.

This cluster-wide state changes only through journaled events, so it survives a coordinator restart. It stores token
digests, never tokens.

Each fault that a node causes is a *strike*. Too many put the node in *quarantine*, during which no job starts on it.
An operator may *drain* a node, which then finishes its jobs and takes no new one.
A *join token* admits one new agent to the cluster.
"""

from dataclasses import dataclass, field
from typing import Final

from zrun.decisions.events import Event, JoinAllowed, NodeCleared, NodeDrained, NodeJoined, NodeStruck

STRIKES: Final = 3
WITHIN_S: Final = 3600.0
"""A node is quarantined if it gets STRIKES strikes within this time."""
QUARANTINE_S: Final = 600.0
"""The duration of a node's first quarantine, which doubles each time."""
LONGEST_S: Final = 4 * 3600.0
"""The limit of that doubling."""


@dataclass(slots=True)
class JoinToken:
    """A join token for one node, valid until the machine time `until`.

    The agent process that used it may use it again, because the reply can be lost.
    """

    until: float
    node: str = ""
    """The node that has used the token; empty while it is unused."""
    boot: str = ""
    """The id of the agent process that has used it. A restarted agent has another."""


@dataclass(slots=True)
class FaultHistory:
    """A node's fault history. `strikes` holds the machine time and reason of each fault that it caused."""

    strikes: list[tuple[float, str]] = field(default_factory=list)
    until: float = 0.0
    """When its quarantine ends."""
    times: int = 0
    """How often it has been quarantined."""
    hardware: bool = False
    """Its latest strike was a hardware fault."""


@dataclass(slots=True)
class NodeRegistry:
    """Join tokens, node fault histories and drained nodes. Pass every cluster-level event to `handle`."""

    invitations: dict[str, JoinToken] = field(default_factory=dict)
    """By the digest of the join token."""
    conduct: dict[str, FaultHistory] = field(default_factory=dict)
    """The fault history of each node, by its name."""
    drained: set[str] = field(default_factory=set)

    def handle(self, event: Event, now: float) -> None:
        match event:
            case JoinAllowed():
                # A new token has been issued. Expired tokens are dropped on this occasion.
                self.invitations = {digest: token for digest, token in self.invitations.items() if token.until > now}
                self.invitations[event.digest] = JoinToken(now + event.valid_s)
            case NodeJoined():
                if event.digest in self.invitations:
                    invitation = self.invitations[event.digest]
                    invitation.node = event.node
                    invitation.boot = event.boot
            case NodeStruck():
                self.strike(event.node, event.why, now, hardware=event.hardware)
            case NodeCleared():
                self.conduct.pop(event.node, None)
            case NodeDrained(undo=True):
                self.drained.discard(event.node)
            case NodeDrained():
                self.drained.add(event.node)
            case _:
                pass

    def strike(self, node: str, why: str, now: float, *, hardware: bool = False) -> None:
        """Record a fault, and quarantine the node after a hardware fault or STRIKES faults within WITHIN_S."""
        history = self.conduct.setdefault(node, FaultHistory())
        history.strikes = [(at, reason) for at, reason in history.strikes if at > now - WITHIN_S] + [(now, why)]
        history.hardware = hardware
        # A strike during a quarantine does not extend it.
        if (hardware or len(history.strikes) >= STRIKES) and now >= history.until:
            history.until = now + min(QUARANTINE_S * 2**history.times, LONGEST_S)
            history.times += 1

    def quarantine_reason(self, node: str, now: float) -> str:
        """Return why the node is quarantined, or "" if it is not."""
        history = self.conduct.get(node)
        if history is None or now >= history.until:
            return ""
        if history.hardware:
            return f"quarantined after a hardware fault ({history.strikes[-1][1]})"
        return f"quarantined after {len(history.strikes)} faults within an hour (the last: {history.strikes[-1][1]})"

    def token_refusal_reason(self, digest: str, node: str, boot: str, now: float) -> str:
        """Return why the join token is invalid for this agent, or "" if it is valid."""
        invitation = self.invitations.get(digest)
        if invitation is None:
            return "this join token is unknown"
        if invitation.node and (invitation.node, invitation.boot) != (node, boot):
            return f"this join token was used by node {invitation.node!r}"
        if invitation.until <= now:
            return "this join token has expired"
        return ""

    def has_unexpired_token(self, digest: str, now: float) -> bool:
        return digest in self.invitations and self.invitations[digest].until > now
