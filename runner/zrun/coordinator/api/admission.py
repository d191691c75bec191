"""Admits agents that present the coordinator's token, a one-time join token or a node credential.

A join token's digest is journaled before the token is returned, and the token is consumed before its node is admitted.
In exchange the node gets a credential, valid for its name only and until the coordinator's token changes.
"""

import hashlib
import secrets
from typing import Final
from urllib.parse import quote

from zrun.coordinator.cluster.cluster import Cluster
from zrun.coordinator.server.tokens import Keys
from zrun.core.errors import ProtocolError
from zrun.decisions.events import JoinAllowed, NodeJoined
from zrun.wire.report import Hello

JOIN_PREFIX: Final = "zrun-join-"
NODE_PREFIX: Final = "zrun-node-"
HINT: Final = "create a new join token with `zrun token --join`"


class Admission:
    """Issues join tokens, and checks an agent's token against the node that its first message, the hello, names."""

    def __init__(self, cluster: Cluster, keys: Keys) -> None:
        self._cluster = cluster
        self._keys = keys

    async def issue_join_token(self, valid_s: float) -> str:
        """Create a token that admits one node, once, within `valid_s` seconds."""
        token = JOIN_PREFIX + secrets.token_urlsafe(24)
        await self._cluster.until_committed(self._cluster.emit(None, JoinAllowed(_digest(token), valid_s)))
        return token

    def accepts_agent_token(self, token: str) -> bool:
        """Return whether a join token or node credential may proceed to the hello, where `admit` checks it."""
        if token.startswith(JOIN_PREFIX):
            return self._cluster.node_registry.has_unexpired_token(_digest(token), self._cluster.clock.now())
        return token.startswith(NODE_PREFIX) and self._keys.is_signed(token)

    async def admit(self, token: str, hello: Hello) -> str:
        """Return a node credential in exchange for a join token, otherwise an empty string.

        Raises ProtocolError if the token is not valid for this node.
        """
        if token.startswith(JOIN_PREFIX):
            why = self._cluster.node_registry.token_refusal_reason(
                _digest(token), hello.node, hello.boot, self._cluster.clock.now()
            )
            if why:
                raise ProtocolError(f"{why}; {HINT}")
            event_number = self._cluster.emit(None, NodeJoined(_digest(token), hello.node, hello.boot))
            await self._cluster.until_committed(event_number)
            return self._keys.sign_node_credential(_credential_prefix(hello.node))

        if token.startswith(NODE_PREFIX) and not token.startswith(_credential_prefix(hello.node) + "."):
            raise ProtocolError(f"this credential is not for a node called {hello.node!r}; {HINT}")
        return ""  # the agent has this node's credential or the coordinator's token, and needs no other


def may_act_for(token: str, node: str) -> bool:
    """Return whether an authenticated token may act for a node that has already joined."""
    is_coordinators_token = not token.startswith((JOIN_PREFIX, NODE_PREFIX))
    return is_coordinators_token or token.startswith(_credential_prefix(node) + ".")


def _credential_prefix(node: str) -> str:
    # A dot separates the prefix from the signature, so the node's name must not contain one.
    return NODE_PREFIX + quote(node, safe="").replace(".", "%2E")


def _digest(token: str) -> str:
    return hashlib.sha256(token.encode()).hexdigest()
