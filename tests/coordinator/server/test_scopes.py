"""Token scopes, and rate limiting of invalid tokens."""

import time
from typing import Any

import pytest
from starlette.websockets import WebSocketDisconnect
from tests.support.coordinator.site import AGENTS, HERE, TOKEN, Site, routes, site

from zrun.coordinator.server.rate_limit import MAX_FAILURES, WINDOW_S, AuthRateLimiter
from zrun.coordinator.server.tokens import Keys, is_allowed
from zrun.core.auth.tokens import Grant, Scope, derive_scoped_token, read

__all__ = ["site"]  # a fixture


def bearer(scope: Scope, job: str = "", until: int = 0) -> dict[str, str]:
    return {"Authorization": f"Bearer {derive_scoped_token(TOKEN, Grant(scope, job, until))}"}


def test_each_scope_opens_its_own_routes_and_no_other(site: Site) -> None:
    opened: dict[Scope, set[tuple[str, str]]] = {scope: set() for scope in Scope}
    walked = {(m, p) for m, p in routes(site) if p not in {"/healthz", "/login"}}
    for scope in Scope:
        known = Grant(scope, "toy" if scope is Scope.WORKER else "")
        opened[scope] = {(m, p) for m, p in walked if is_allowed(known, "http", m, p)}
    assert opened[Scope.ADMIN] == walked
    assert opened[Scope.VIEWER] == {(m, p) for m, p in walked if m in {"GET", "HEAD"} or p == "/logout"}
    assert opened[Scope.AGENT] == {("POST", "/api/agents")}
    writes = {p for m, p in opened[Scope.WORKER] if m == "POST"}
    assert writes == {f"/api/jobs/toy/{what}" for what in ("save", "preempt", "stacks")}
    assert all(p == "/api/jobs/toy" or p.startswith("/api/jobs/toy/") for _, p in opened[Scope.WORKER])
    for scope in Scope:  # and the gate asks exactly that
        job = "toy-0001" if scope is Scope.WORKER else ""
        stop = site.client.post("/api/jobs/other/stop", headers=bearer(scope, job))
        assert stop.status_code == (404 if scope is Scope.ADMIN else 403), scope
        assert (site.client.get("/api/jobs", headers=bearer(scope, job)).status_code == 200) == (
            scope in {Scope.ADMIN, Scope.VIEWER}
        )
    assert site.client.get("/api/jobs/toy-0001", headers=bearer(Scope.WORKER, "toy-0001")).status_code == 200
    assert site.client.get("/api/jobs/toy-0001", headers=bearer(Scope.WORKER, "toy-0002")).status_code == 403
    assert site.client.get("/api/jobs", headers=bearer(Scope.VIEWER, until=int(time.time()) - 1)).status_code == 401


def test_only_agents_and_admins_reach_the_agents_socket(site: Site) -> None:
    for scope in (Scope.VIEWER, Scope.WORKER):
        with pytest.raises(WebSocketDisconnect), site.client.websocket_connect(AGENTS, headers=bearer(scope)):
            pass
    with site.client.websocket_connect(AGENTS, headers=bearer(Scope.AGENT)) as socket:
        socket.send_text("no frame")
        assert socket.receive()["code"] == 1008


def test_a_viewers_dashboard_is_read_only(site: Site) -> None:
    assert site.client.post("/login", json={"token": derive_scoped_token(TOKEN, Grant(Scope.AGENT))}).status_code == 401
    assert (
        site.client.post("/login", json={"token": derive_scoped_token(TOKEN, Grant(Scope.VIEWER))}).status_code == 204
    )
    ours = {"Origin": HERE}
    assert site.client.get("/api/jobs").status_code == 200
    assert site.client.post("/api/jobs/toy/stop", headers=ours).status_code == 403
    assert site.client.post("/logout", headers=ours).status_code == 204


def test_a_browser_may_change_nothing_from_elsewhere_even_with_a_token_or_at_the_login(site: Site) -> None:
    for foreign in ({"Origin": "http://evil.example"}, {"Sec-Fetch-Site": "cross-site"}, {"Origin": "null"}):
        assert site.client.post("/login", json={"token": TOKEN}, headers=foreign).status_code == 403
        assert site.client.post("/api/jobs/toy/save", headers={**site.bearer, **foreign}).status_code == 403
    assert site.client.options("/api/jobs", headers={**site.bearer, "Origin": "http://evil.example"}).status_code == 403
    assert "access-control-allow-origin" not in site.client.get("/api/jobs", headers=site.bearer).headers


def test_a_token_reveals_no_other_token_and_cannot_be_altered() -> None:
    given = derive_scoped_token(TOKEN, Grant(Scope.VIEWER, expires_at=2000))
    assert read(TOKEN, given, 1999) == Grant(Scope.VIEWER, expires_at=2000)
    assert read(TOKEN, given, 2000) is None
    assert read(TOKEN[::-1], given, 1999) is None
    for changed in (
        given.replace("viewer", "admin"),
        given.replace("2000", "9000"),
        given.replace("2000", "02000"),
        given[:-1],
        given + "0",
        given.replace("any", "toy-0001"),
        given.upper(),
    ):
        assert read(TOKEN, changed, 1999) is None, changed
    assert len(given.rpartition(".")[2]) * 4 == 256


class Log:
    def __init__(self) -> None:
        self.lines: list[dict[str, Any]] = []

    def warning(self, msg: str, **more: Any) -> None:
        self.lines.append({"msg": msg, **more})


def test_an_address_that_keeps_guessing_waits_and_stops_filling_the_log() -> None:
    log, now = Log(), [0.0]
    wrong = AuthRateLimiter(log, lambda: now[0])
    assert [wrong.record_failure("10.0.0.1", "x") for _ in range(MAX_FAILURES)] == [0] * MAX_FAILURES
    assert [wrong.record_failure("10.0.0.1", "x") for _ in range(1000)] == [round(WINDOW_S)] * 1000
    assert len(log.lines) == MAX_FAILURES + 1
    assert log.lines[0]["peer"] == "10.0.0.1"
    assert wrong.record_failure("10.0.0.2", "x") == 0, "others are not punished"
    assert [wrong.record_failure(f"2001:db8::{n:x}", "x") for n in range(MAX_FAILURES + 1)][-1] > 0, (
        "one host has many addresses"
    )
    now[0] = WINDOW_S
    assert wrong.record_failure("10.0.0.1", "x") == 0
    for n in range(30_000):
        wrong.record_failure(f"10.{n >> 16}.{n >> 8 & 255}.{n & 255}", "x")
    assert len(wrong._seen) <= 10_000


def test_a_valid_token_is_accepted_from_a_throttled_address(site: Site) -> None:
    wrong = {"Authorization": "Bearer wrong"}
    codes = [site.client.get("/api/jobs", headers=wrong).status_code for _ in range(MAX_FAILURES + 5)]
    assert codes == [401] * MAX_FAILURES + [429] * 5
    refused = site.client.post("/login", json={"token": "wrong"})
    assert refused.status_code == 429
    assert 0 < int(refused.headers["retry-after"]) <= WINDOW_S
    assert site.client.get("/api/jobs", headers=site.bearer).status_code == 200
    assert site.client.post("/login", json={"token": TOKEN}).status_code == 204


def test_a_new_admin_token_ends_all_others() -> None:
    keys = Keys(TOKEN)
    lesser = derive_scoped_token(TOKEN, Grant(Scope.VIEWER))
    assert keys.of_token(lesser, 0.0) == Grant(Scope.VIEWER)
    keys.replace("x" * 64)
    assert keys.of_token(lesser, 0.0) is None
