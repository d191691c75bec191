"""The shim's connection to its agent, and the decision that the agent is gone or has stalled. Standard library only."""

import fcntl
import json
import os
import selectors
import socket
import sys
import termios
import time
from typing import TYPE_CHECKING, Final

from zrun.agent.shim.lease import MAX_PAUSE_S
from zrun.agent.shim.messages import LeaseState, ShimMessage
from zrun.core.host.clock import StallTolerantClock

if TYPE_CHECKING:
    from zrun.agent.shim.renewal import LeaseRenewer

KEEPALIVE_S: Final = 1.0
SEND_TIMEOUT_S: Final = 1.0
"""An agent that leaves the socket buffer full for this long counts as gone."""
UNREAD_BYTES: Final = 4096
"""The shim's keepalives stop at this backlog, to leave room for rank exits while the agent is stalled."""
OUTLIVE_S: Final = 600.0
"""How long the snapshots are kept for a stalled agent after its ranks were killed."""
LARGEST_LINE: Final = 16 << 20


class AgentLink:
    """Exchanges messages with the agent, and times its silence.

    `control` is the socket for the agent's requests and the shim's messages. `keepalives` is a pipe on which the agent
    shows that it is alive. If the agent closes either one, it is gone: the shim kills everything, and exits.

    Two leases limit a mere stall. The *agent's lease* (`_lease_s`) is how long it may be silent towards the shim. The
    *node's lease* is how long the node may be silent towards the coordinator. If the agent stalls:

    1. The shim waits until either lease runs out. Meanwhile, `_renewer` tries to renew the node's in the agent's place.
    2. It sends "ending", and kills the ranks.
    3. If the agent has asked for it, the shim stays for up to OUTLIVE_S to keep the ranks' snapshots, and starts no
       rank. Otherwise it exits.
    4. An agent that recovers reads "ending", and acknowledges it with a "lease" request. Ranks may then start again.
    """

    def __init__(self, control: socket.socket, keepalives: int, job: str, boot: str, clock: StallTolerantClock) -> None:
        self.control = control
        self.keepalives = keepalives
        self.why_gone = ""
        """Why the agent counts as gone, or "" while it does not."""
        self.outlives_ranks = False
        """Whether to stay and keep the snapshots after killing a stalled agent's ranks. A "lease" request sets it."""
        self.awaits_acknowledgement = False
        """The ranks were killed because the agent stalled, and the agent has not acknowledged that yet."""

        self._job = job
        self._boot = boot
        self._clock = clock
        self._buffer = b""
        """The start of a request whose line has not arrived in full."""
        self._last_message_at = 0.0
        self._keepalive_sent_at = time.monotonic()
        self._lease_s = MAX_PAUSE_S
        self._renewer: LeaseRenewer | None = None
        """None if the attempt has no lease with the coordinator."""

    def register(self, selector: selectors.BaseSelector) -> None:
        self.control.settimeout(SEND_TIMEOUT_S)
        selector.register(self.control, selectors.EVENT_READ)
        selector.register(self.keepalives, selectors.EVENT_READ)

    # Messages

    def send(self, message: ShimMessage) -> None:
        try:
            self.control.sendall((json.dumps(message) + "\n").encode())
        except OSError:
            self.why_gone = self.why_gone or "the agent is gone"

    def send_keepalive(self) -> None:
        """Send a keepalive if due, so that the agent can detect a stuck shim."""
        if time.monotonic() >= self._keepalive_sent_at + KEEPALIVE_S:
            self._keepalive_sent_at = time.monotonic()
            self.send({"said": "alive"})

    def is_backlogged(self) -> bool:
        return self._unread_bytes() >= UNREAD_BYTES

    def _unread_bytes(self) -> int:
        """Return how much of the socket's buffer is in use, or 0 in a sandbox that does not tell."""
        try:
            return int.from_bytes(fcntl.ioctl(self.control, termios.TIOCOUTQ, bytes(4)), sys.byteorder)
        except OSError:
            return 0

    def read_requests(self) -> list[bytes]:
        """Return the complete lines that have arrived on the socket. Each is a request in JSON."""
        try:
            data = self.control.recv(1 << 16)
        except OSError:
            data = b""
        if not data or len(self._buffer) > LARGEST_LINE:
            self.why_gone = "the agent is gone"
            return []
        self._last_message_at = self._clock.elapsed_s
        self._buffer += data
        *lines, self._buffer = self._buffer.split(b"\n")
        return lines

    def read_keepalives(self) -> None:
        if not os.read(self.keepalives, 4096):
            self.why_gone = "the agent is gone"
        self._last_message_at = self._clock.elapsed_s

    # Stalls

    def set_lease(self, lease_s: float, *, outlives_ranks: bool) -> None:
        """Apply a "lease" request, which sets the agent's lease, and also acknowledges a kill."""
        self._lease_s = lease_s
        self.outlives_ranks = outlives_ranks
        if self.awaits_acknowledgement:  # the node's lease was for the ranks that have been killed
            self._renewer = None
        self.awaits_acknowledgement = False

    def update_lease(self, state: LeaseState | None) -> None:
        """Take in what the agent knows of the node's lease with the coordinator."""
        if state is None:
            self._renewer = None
            return
        from zrun.agent.shim.renewal import LeaseRenewer

        self._renewer = self._renewer or LeaseRenewer(self._job, self._boot, state)
        self._renewer.update(state)

    @property
    def is_renewing(self) -> bool:
        return self._renewer is not None and self._renewer.active

    def reset_silence(self) -> None:
        self._last_message_at = self._clock.elapsed_s

    def check_stall(self) -> float:
        """Return the length of a lease that has run out, so that the ranks must be killed now, or else 0."""
        if self.awaits_acknowledgement:  # the ranks are dead already, and only their snapshots are being kept
            if self._clock.elapsed_s >= self._last_message_at + OUTLIVE_S:
                self.why_gone = self.why_gone or "the agent is still unresponsive"
            return 0.0

        exceeded_s = self._renewer.poll() if self._renewer is not None else 0.0
        if self._clock.elapsed_s >= self._last_message_at + self._lease_s:
            exceeded_s = self._lease_s
        # If the agent is gone, the shim kills everything in any case.
        return 0.0 if self.why_gone else exceeded_s

    def await_acknowledgement(self) -> None:
        self.awaits_acknowledgement = True
        self._renewer = None
