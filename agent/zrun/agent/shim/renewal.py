"""Lets the shim renew its node's lease over HTTP while the agent is stalled, so that the ranks can keep running."""

import contextlib
import threading
import time
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from urllib.parse import urlencode, urlsplit

from zrun.agent.shim.lease import LeaseGuard
from zrun.agent.shim.messages import Endpoint, LeaseState
from zrun.core.auth.tls import client_context
from zrun.core.errors import UsageError
from zrun.core.host.clock import StallTolerantClock


class LeaseRenewer:
    """Sends the renewals. Its LeaseGuard (lease.py) decides when one is due, and when the ranks must be killed.

    The shim calls `update` for each lease state that the agent sends, and `poll` in its loop.
    """

    def __init__(self, job: str, boot: str, state: LeaseState) -> None:
        self._job = job
        self._boot = boot
        self._endpoint = state["endpoint"]
        self._clock = StallTolerantClock(time.monotonic())
        """The guard's clock. It starts at 0, and leaves out the time in which the shim itself was stalled."""
        self._guard = LeaseGuard(0.0, state["lease_s"])
        self._granted_request_times: list[float] = []
        """When each granted renewal was requested. The requests' threads append to it, and `poll` empties it."""

    @property
    def active(self) -> bool:
        """Whether the shim, and not the agent, is responsible for the lease now."""
        return self._guard.is_active(self._clock.elapsed_s)

    def update(self, state: LeaseState) -> None:
        now = time.monotonic()
        self._clock.tick(now)
        self._endpoint = state["endpoint"]
        self._guard.lease_s = state["lease_s"]

        # The agent gives the lease's start in monotonic time, which must be converted to the guard's clock.
        lease_age_s = now - state["began"]
        self._guard.agent_seen(self._clock.elapsed_s, began=self._clock.elapsed_s - lease_age_s)

    def poll(self) -> float:
        """Renew the lease if due, and return 0 while the ranks may run.

        Once they must be killed, return the length of the limit that has run out, such as 60.0 for a lease of 60 s.
        """
        self._clock.tick(time.monotonic())
        now = self._clock.elapsed_s
        while self._granted_request_times:
            self._guard.renewed(self._granted_request_times.pop())

        if self._guard.begin_renewal(now):
            # Use a thread, so that the shim can kill the ranks in time even if the request hangs.
            with contextlib.suppress(RuntimeError):  # no thread is available; the next renewal tries again
                threading.Thread(target=self._renew, args=(now,), daemon=True).start()
        return self._guard.exceeded_s(now)

    def _renew(self, requested_at: float) -> None:
        if request_renewal(self._endpoint, self._job, self._boot, self._guard.lease_s):
            self._granted_request_times.append(requested_at)


def request_renewal(endpoint: Endpoint, job: str, boot: str, timeout_s: float) -> bool:
    """Return whether the coordinator has renewed the lease. `boot` is the id of this start of the agent."""
    url = urlsplit(endpoint["url"])
    query = urlencode({"node": endpoint["node"], "boot": boot, "job": job})
    try:
        # The URL is that of the agent's WebSocket, so "wss" means that the coordinator uses TLS.
        connection = (
            HTTPSConnection(url.netloc, timeout=timeout_s, context=client_context())
            if url.scheme == "wss"
            else HTTPConnection(url.netloc, timeout=timeout_s)
        )
        with contextlib.closing(connection):
            connection.request("POST", f"{url.path}?{query}", headers={"Authorization": f"Bearer {endpoint['token']}"})
            return connection.getresponse().status == HTTPStatus.NO_CONTENT
    except (OSError, ValueError, HTTPException, UsageError):
        return False
