"""Verifies tokens and dashboard sessions, and defines what each scope may do.

A session is a signed token: it survives a restart, and ends with a logout or when the admin token changes.

A valid token yields a `Grant` with one of these scopes:

    admin      may do everything
    viewer     may read everything
    agent      may connect as a node, and renew its lease
    workload   is for the Kubernetes pods of one job, which may connect, and submit and control that job
    worker     may read one job, and send it a few commands
"""

import hashlib
import re
import secrets
from typing import Final

from zrun.coordinator.server.logouts import Logouts
from zrun.core.auth.tokens import Grant, Scope, derive_scoped_token, is_same, read, sign

SESSION_S: Final = 12 * 3600
_SESSION: Final = "session"
_DASHBOARD_SCOPES: Final = frozenset({Scope.ADMIN, Scope.VIEWER})
"""Scopes that may log in to the dashboard."""
_WORKER_COMMANDS: Final = frozenset({"save", "preempt", "stacks"})
_WORKLOAD_REQUESTS: Final = re.compile(
    r"GET /api/nodes|POST /api/nodes/[^/]+/clear|POST /api/jobs|\w+ /api/jobs/[^/].*"
)
"""The requests that the workload scope may make. api/workload_access.py then checks whose job or node they name."""


class Keys:
    """Signs and verifies credentials with the admin token. `replace` revokes all of them."""

    def __init__(self, token: str, logouts: Logouts | None = None) -> None:
        self._logouts = logouts or Logouts()
        self.replace(token)

    def replace(self, token: str) -> None:
        self._token = token
        # Cookies are shared between the ports of a host, so each coordinator needs its own cookie name.
        self.cookie_name = f"zrun-{hashlib.sha256(b'name' + token.encode()).hexdigest()[:8]}"

    def of_token(self, token: str, now: float) -> Grant | None:
        """Return what a token grants at Unix time `now`, or None if it is invalid."""
        return Grant(Scope.ADMIN) if is_same(token, self._token) else read(self._token, token, now)

    def sign_node_credential(self, body: str) -> str:
        """Return a node's credential: `body` with a signature that is valid until the admin token changes."""
        return sign(self._token, "node", body)

    def is_signed(self, token: str) -> bool:
        """Whether this is a node's credential, BODY.SIGNATURE, from `sign_node_credential`."""
        return is_same(token, self.sign_node_credential(token.rpartition(".")[0]))

    def of_session(self, session: str, now: float) -> Grant | None:
        """Return what a session, ID.TOKEN, grants. Its token is signed for that id alone."""
        session_id, _, token = session.partition(".")
        grant = read(self._token, token, now, f"{_SESSION} {session_id}")
        return None if grant is None or self._logouts.has(session_id, grant.expires_at) else grant

    def end_session(self, session: str, now: float) -> None:
        """Make a session, and so every copy of its cookie, invalid."""
        if (grant := self.of_session(session, now)) is not None:
            self._logouts.add(session.partition(".")[0], grant.expires_at, now)

    def new_session(self, token: str, now: float) -> str | None:
        """Exchange an admin or viewer token for a session that does not outlive it. Return None for other tokens."""
        grant = self.of_token(token, now)
        if grant is None or grant.scope not in _DASHBOARD_SCOPES:
            return None
        until = int(now) + SESSION_S
        session_id = secrets.token_hex(12)
        granted = Grant(grant.scope, "", min(until, grant.expires_at or until))
        return f"{session_id}.{derive_scoped_token(self._token, granted, f'{_SESSION} {session_id}')}"


def is_agent_request(kind: str, method: str, path: str) -> bool:
    """Return whether this is an agent's connection or a shim's lease renewal."""
    return path == "/api/agents" and (kind == "websocket" or method == "POST")


def is_allowed(grant: Grant, kind: str, method: str, path: str) -> bool:
    """Return whether a credential allows a request. `kind` is http or websocket; `path` is URL-decoded."""
    if grant.scope is Scope.ADMIN:
        return True
    if grant.scope is Scope.WORKLOAD:
        is_workload_route = kind == "http" and _WORKLOAD_REQUESTS.fullmatch(f"{method} {path}") is not None
        return is_workload_route or is_agent_request(kind, method, path)
    # Of the remaining scopes, only an agent may open a WebSocket, and it may make no request but an agent's.
    if kind == "websocket" or grant.scope is Scope.AGENT:
        return grant.scope is Scope.AGENT and is_agent_request(kind, method, path)

    reads = method in {"GET", "HEAD"}
    if grant.scope is Scope.VIEWER:
        return reads or (method, path) == ("POST", "/logout")

    # The worker scope is confined to one job, which it may read and send a few commands.
    if not grant.job:
        return False
    job_path = f"/api/jobs/{grant.job}"
    if path.startswith(job_path + "/"):
        return reads or path.removeprefix(job_path + "/") in _WORKER_COMMANDS
    return reads and path == job_path
