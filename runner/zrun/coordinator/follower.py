"""Lets a second coordinator stand by, for when the first one fails.

Of the coordinators that share a PostgreSQL journal, only the *leader* serves. A *follower* keeps trying to become the
leader, and meanwhile refers clients and agents to it. It reads the journal only after it has taken over.
"""

import asyncio
import signal
from collections.abc import Callable
from typing import Final

import sqlalchemy as sa
from starlette.responses import JSONResponse
from starlette.types import ASGIApp, Receive, Scope, Send
from structlog.typing import FilteringBoundLogger

from zrun.coordinator.api.admission import JOIN_PREFIX, NODE_PREFIX
from zrun.coordinator.journal.postgres import PostgresStore
from zrun.coordinator.server.auth import AuthMiddleware, adapt_send_for_websocket
from zrun.coordinator.server.http import Listener, fingerprint_token
from zrun.coordinator.server.rate_limit import AuthRateLimiter
from zrun.core.auth.leader import LEADER_HEADER

POLL_S: Final = 0.5
DRAIN_S: Final = 1.0
"""How long a client that has connected, but has sent no request yet, may delay a takeover."""


async def follow_leader(store: PostgresStore, listener: Listener, log: FilteringBoundLogger) -> bool:
    """Return True once this coordinator is the leader, or False if a signal ended the wait."""
    loop = asyncio.get_running_loop()
    signalled = asyncio.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(number, signalled.set)
    listener.install_signal_handlers(loop)

    auth = AuthMiddleware(
        _create_referral_app(lambda: store.leader.address),
        listener.keys,
        listener.host,
        wrong=AuthRateLimiter(log),
        aliases=listener.aliases,
    )
    # Only the journal shows whether a join token is valid. A follower just refers its bearer to the leader, so it
    # accepts any. A node's credential can be checked by its signature.
    auth.accepts_agent_token = lambda token: (
        token.startswith(JOIN_PREFIX) or (token.startswith(NODE_PREFIX) and listener.keys.is_signed(token))
    )

    server = listener.create_server(auth)
    serving = asyncio.create_task(server.serve_until_stopped())
    try:
        return await _wait_for_the_lead(store, listener, log, signalled)
    finally:
        # A client cannot repeat a command that got no answer, since it might have been carried out.
        await server.drain(DRAIN_S)
        server.should_exit = True
        await serving


async def _wait_for_the_lead(
    store: PostgresStore, listener: Listener, log: FilteringBoundLogger, signalled: asyncio.Event
) -> bool:
    last_logged_text = ""
    while not signalled.is_set():
        try:
            if await asyncio.to_thread(store.try_to_lead):
                log.info("leadership acquired", why="the journal lock was free")
                return True
            text = f"following; the leader is at {store.leader.address or '(still replaying the journal)'}"
            # `proof` is the fingerprint of the leader's token, or "" until the leader has published it.
            if store.leader.proof not in {"", fingerprint_token(listener.token)}:
                text += " and uses a different token: copy its `token` file here, or agents will be rejected"
        except sa.exc.SQLAlchemyError as error:
            text = f"the journal database is unreachable: {getattr(error, 'orig', error)}"

        if text != last_logged_text:
            last_logged_text = text
            log.info("waiting for leadership", why=text)

        try:
            await asyncio.wait_for(signalled.wait(), POLL_S)
        except TimeoutError:
            continue
    return False


def _create_referral_app(leader: Callable[[], str]) -> ASGIApp:
    async def refer(scope: Scope, receive: Receive, send: Send) -> None:
        address = leader()
        headers = {LEADER_HEADER: address} if address else {}
        if scope["type"] == "http":
            headers["connection"] = "close"  # an idle connection would delay a takeover

        if scope["path"] == "/healthz":
            answer = JSONResponse({"status": "standby"}, 200, headers)
        else:
            error = f"this coordinator is a follower; the leader is at {address or 'no address yet'}"
            answer = JSONResponse({"error": error, "hint": "ask the leader", "leader": address}, 503, headers)
        await answer(scope, receive, send if scope["type"] == "http" else adapt_send_for_websocket(send))

    return refer
