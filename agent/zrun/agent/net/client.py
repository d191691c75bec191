"""The agent's WebSocket client: sends reports, receives orders, and reconnects with jittered backoff.

It retries indefinitely, because training does not need the coordinator.

`Up` is any message to the coordinator, and `Down` any from it. An *embedded* coordinator serves one job, and publishes
its address in the run directory. A standing one has a fixed address, or there are several, separated by commas, of
which only the *leader* serves agents.
"""

import asyncio
import contextlib
import inspect
import random
from collections.abc import Awaitable, Callable
from enum import Enum, auto
from typing import Any, Final

from structlog.typing import FilteringBoundLogger
from tenacity import AsyncRetrying, RetryCallState, retry_if_result, wait_exponential
from websockets.asyncio.client import ClientConnection, connect
from websockets.exceptions import ConnectionClosed, InvalidStatus, WebSocketException
from websockets.frames import CloseCode

from zrun.agent.net.report_frames import encode_frame
from zrun.core.auth.leader import LEADER_HEADER, LeaderLocator
from zrun.core.auth.tls import client_context
from zrun.core.errors import ProtocolError, UsageError
from zrun.core.host.storage_thread import StorageStalledError, StorageThread
from zrun.wire.frames import decode_down
from zrun.wire.order import Down, Goodbye, Order, PeerLists
from zrun.wire.report import Up

_NO_PROXY: Final[dict[str, Any]] = {"proxy": None} if "proxy" in inspect.signature(connect).parameters else {}
"""Before version 15, websockets has no such option, and uses no proxy."""
LARGEST_DOWN: Final = 8 << 20
MIN_RETRY_S: Final = 0.1
MAX_RETRY_S: Final = 2.0
REPORT_INTERVAL_S: Final = 1.0
ADDRESS_POLL_S: Final = 0.05
"""Poll interval for the coordinator's address file. It is short because every launch waits for it."""
MIN_REPORT_GAP_S: Final = 0.02
PING_S: Final = 20.0
"""The interval and the timeout of pings."""
FAILOVER_PING_S: Final = 3.0
"""The same with several coordinators, where another may have become the leader."""
NOT_ACCEPTED: Final = frozenset({401, 403, 429})
"""Statuses for a rejected token: unknown, wrong scope, and too many failed attempts."""
CONNECTION_ERRORS: Final = (OSError, WebSocketException, ValueError, ProtocolError, UsageError)
"""Expected connection errors. Anything else is logged as an internal error."""


class _Outcome(Enum):
    """How a connection attempt ended."""

    FAILED = auto()
    """The coordinator has sent no message."""
    DISCONNECTED = auto()
    """The connection has worked, and has then ended."""
    REJECTED = auto()
    """The coordinator refuses this agent for good."""


class _LastKnown:
    """Reads a value that may be on shared storage. During a stall, it returns the previous one or raises OSError."""

    def __init__(self, read: Callable[[], str], storage: StorageThread) -> None:
        self._read = read
        self._storage = storage
        self._value: str | None = None

    def __call__(self) -> str:
        try:
            self._value = self._storage.call(self._read)
        except StorageStalledError:
            if self._value is None:
                raise
        return self._value


class CoordinatorClient:
    """Keeps the agent connected to the coordinator.

    Each connection begins with `hello()`. One task then sends `report()` every second and after each call of `changed`,
    while another passes what arrives to `on_message`. `address` and `token` are called for each connection, because an
    embedded coordinator may restart elsewhere.
    """

    def __init__(
        self,
        address: Callable[[], str],
        token: Callable[[], str],
        hello: Callable[[], Up],
        report: Callable[[], list[Up]],
        on_message: Callable[[Down], None],
        log: FilteringBoundLogger,
    ) -> None:
        self._storage = StorageThread()
        self._address = _LastKnown(address, self._storage)
        self._token = _LastKnown(token, self._storage)
        self._hello = hello
        self._report = report
        self._on_message = on_message
        self._log = log

        self._locator = LeaderLocator()
        """Chooses which coordinator to try next: the leader, if a response has named it, or else each in turn."""
        # `changed` sets both events. The first wakes `_send`, and the second `wait_for_change`.
        self._report_due = asyncio.Event()
        self._wake_waiters = asyncio.Event()

        self.on_connect: Callable[[str], Awaitable[None]] | None = None
        """Called with the local address of each new connection, before anything is sent."""
        self.beat_s: float | None = None
        """If set, replaces the default interval between reports. It also caps the pause before a new connection."""
        self.fixed_address = False
        """Whether the coordinator has a fixed address, so that a rejection is final."""

        self._rejection_count = 0
        """How often a coordinator has rejected this agent."""
        self._outage_logged = False
        self._logged_rejection = ""
        """The reason of the last rejection that was logged during this outage."""
        self._was_accepted = False
        """Whether any connection has ever worked."""
        self.connected = False
        """Whether the coordinator has sent a message on the current connection."""
        self.url = self.token = ""
        """The address and the token of the latest connection."""

    def changed(self) -> None:
        """Send a report now instead of at the next interval."""
        self._report_due.set()
        self._wake_waiters.set()

    async def wait_for_change(self, within_s: float) -> None:
        """Return at the next call of `changed`, or after this time."""
        self._wake_waiters.clear()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(within_s):
                await self._wake_waiters.wait()

    async def run(self) -> None:
        """Stay connected until cancelled, or until the coordinator rejects this agent."""
        retrying = AsyncRetrying(retry=retry_if_result(lambda result: result is _Outcome.FAILED), wait=self._backoff_s)
        while True:
            # This repeats `_connect` for as long as it fails. Each call begins again with the shortest pause.
            outcome: _Outcome = await retrying(self._connect)
            if outcome is _Outcome.REJECTED:
                return
            await asyncio.sleep(_add_jitter(MIN_RETRY_S))

    def close(self) -> None:
        """Call after `run` has ended."""
        self._storage.close()

    def _backoff_s(self, state: RetryCallState) -> float:
        """Return the pause after a failed connection: about 0.1 s, 0.2 s, 0.4 s and so on, up to the cap."""
        longest_s = min(MAX_RETRY_S, self.beat_s or MAX_RETRY_S)
        return _add_jitter(wait_exponential(multiplier=MIN_RETRY_S, max=longest_s)(state))

    async def _connect(self) -> _Outcome:
        """Open one connection and use it until it closes."""
        addresses = await self._wait_for_address()
        try:
            address = websocket_address(self._locator.now(addresses))
            ping_s = FAILOVER_PING_S if "," in addresses else PING_S
            token = self._token()
            async with connect(
                address,
                ssl=client_context() if address.startswith("wss:") else None,
                additional_headers={"Authorization": f"Bearer {token}"},
                compression=None,
                max_size=LARGEST_DOWN,
                open_timeout=10,
                ping_interval=ping_s,
                ping_timeout=ping_s,
                close_timeout=1,
                **_NO_PROXY,
            ) as socket:
                self.url = address
                self.token = token
                await self._exchange(socket)
        except Exception as error:  # retry after any error: a node whose agent does not reconnect is lost
            if not isinstance(error, CONNECTION_ERRORS):
                self._log.exception("internal error", error=f"{type(error).__name__}: {error}")
            if self._is_rejected(error):
                return _Outcome.REJECTED
            self._log_outage(error)
            self._locator.failed(_leader(error))

        was_connected = self.connected  # `_receive` sets it at the coordinator's first message
        self.connected = False
        return _Outcome.DISCONNECTED if was_connected else _Outcome.FAILED

    async def _wait_for_address(self) -> str:
        """Wait for the address, which an embedded coordinator publishes once it is listening."""
        while True:
            try:
                return self._address()
            except (OSError, ValueError) as error:
                self._log_outage(error)
            await asyncio.sleep(ADDRESS_POLL_S)

    async def _exchange(self, socket: ClientConnection) -> None:
        """Send the hello, and then send and receive until either direction ends. Raises that direction's error."""
        if self.on_connect is not None:
            await self.on_connect(str(socket.local_address[0]))
        await socket.send(encode_frame(self._hello()))
        self._report_due.set()

        sending = asyncio.create_task(self._send(socket))
        receiving = asyncio.create_task(self._receive(socket))
        try:
            done, _ = await asyncio.wait({sending, receiving}, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                task.result()
        finally:
            sending.cancel()
            receiving.cancel()
            await asyncio.gather(sending, receiving, return_exceptions=True)

    async def _send(self, socket: ClientConnection) -> None:
        while True:
            try:
                # `asyncio.wait_for` is avoided, because it can swallow a cancellation in Python 3.11.
                async with asyncio.timeout(self.beat_s or REPORT_INTERVAL_S):
                    await self._report_due.wait()
            except TimeoutError:
                pass  # nothing changed; send a periodic report
            self._report_due.clear()
            for message in self._report():
                await socket.send(encode_frame(message))
            await asyncio.sleep(MIN_REPORT_GAP_S)

    async def _receive(self, socket: ClientConnection) -> None:
        # An order may leave out a list of peers that this connection has already carried. `restore` puts it back.
        peer_lists = PeerLists()
        async for frame in socket:
            if isinstance(frame, bytes):
                if not self.connected:  # not before: the server may accept the socket and then reject the agent
                    self.connected = True
                    self._outage_logged = False
                    self._logged_rejection = ""
                    self._was_accepted = True
                    self._log.info("connected")
                message = decode_down(frame)
                self._on_message(peer_lists.restore(message) if isinstance(message, Order) else message)

    def _is_rejected(self, error: Exception) -> bool:
        """Count a rejection, and return whether to give up because every coordinator has rejected this agent."""
        why = _rejection_reason(error)
        if not why:  # an outage, which may pass
            return False
        if self._was_accepted:  # the agent may have ranks running
            # The outage has usually been logged already, when the coordinator stopped for its restart.
            if why != self._logged_rejection:
                self._logged_rejection = why
                self._log.error("the coordinator refused this agent; retrying", why=why)
            return False
        if not self.fixed_address:  # an embedded coordinator may yet publish another address
            return False

        self._rejection_count += 1
        coordinators = self._address().strip(" ,").count(",") + 1
        if self._rejection_count < coordinators:
            return False
        self._on_message(Goodbye(why))  # tell the agent, as if the coordinator had sent this message
        return True

    def _log_outage(self, error: Exception) -> None:
        if self._outage_logged:
            return
        self._outage_logged = True

        reason = f"refused with {error.response.status_code}" if isinstance(error, InvalidStatus) else str(error)
        if self._was_accepted:
            self._log.warning("coordinator connection lost", error=reason or type(error).__name__)
            return
        try:
            address = self._address()
        except (OSError, ValueError):  # an embedded coordinator has not published its address yet
            address = None
        self._log.warning("waiting for coordinator", address=address, error=reason or type(error).__name__)


def _add_jitter(seconds: float) -> float:
    return seconds * random.uniform(0.5, 1.5)  # noqa: S311 - not used for security


def _leader(error: Exception) -> str | None:
    """Return the leader's address if the coordinator's response names one."""
    return error.response.headers.get(LEADER_HEADER) if isinstance(error, InvalidStatus) else None


def _rejection_reason(error: Exception) -> str:
    """Return the reason if the error is an explicit rejection, otherwise an empty string."""
    if isinstance(error, InvalidStatus) and error.response.status_code in NOT_ACCEPTED:
        return "the coordinator does not accept this token; create a join token on its host with `zrun token --join`"
    if isinstance(error, ConnectionClosed) and error.rcvd and error.rcvd.code == CloseCode.POLICY_VIOLATION:
        return error.rcvd.reason
    return ""


def websocket_address(address: str) -> str:
    """`http://host:port` -> `ws://host:port/api/agents`. Raises ValueError for anything else."""
    scheme, separator, rest = address.rstrip("/").partition("://")
    kinds = {"http": "ws", "https": "wss", "ws": "ws", "wss": "wss"}
    if not separator or scheme not in kinds:
        raise ValueError(f"invalid coordinator address {address!r}; expected http://HOST:PORT or https://HOST:PORT")
    return f"{kinds[scheme]}://{rest}/api/agents"
