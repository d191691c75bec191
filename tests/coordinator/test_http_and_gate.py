"""The HTTP API: authentication on every route, malformed requests and response contents."""

import asyncio
import json
import os
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from fastapi.testclient import TestClient
from starlette.websockets import WebSocketDisconnect
from tests.support.coordinator.site import AGENTS, HERE, TOKEN, Site, line, routes, site

from zrun.coordinator.api.gateway import Gateway
from zrun.coordinator.api.stream import EVERY_S, ChangeFeed
from zrun.coordinator.config import CoordinatorConfig
from zrun.coordinator.embedded import submit_embedded
from zrun.coordinator.main import run_coordinator
from zrun.coordinator.server.auth import OPEN_PATHS, is_loopback
from zrun.coordinator.server.http import bind, read_token
from zrun.coordinator.server.tokens import Keys
from zrun.core.auth.tokens import Grant, Scope
from zrun.core.errors import LaunchError, UsageError, ZrunError
from zrun.core.run_dir import RunFolder
from zrun.core.states import FaultClass
from zrun.core.strings.redact import MASK, Redactor
from zrun.decisions.job.state import Incident
from zrun.formats.batches.index import BatchIndex, DataFacts
from zrun.spec.job import JobSpec, Torchrun, spec_to_dict
from zrun.wire.frames import PROTOCOL, decode_down, encode
from zrun.wire.report import Hello

__all__ = ["site"]


def test_agents_are_served_before_the_api_is_mounted_and_other_requests_wait_for_it(site):
    gateway = Gateway(site.commands, site.keys, "127.0.0.1")
    with TestClient(site.gated, base_url=HERE) as client, ThreadPoolExecutor(1) as pool:
        early = TestClient(gateway, base_url=HERE)
        early.portal = client.portal  # one event loop, without a lifespan request
        waiting = pool.submit(early.get, "/api/nodes", headers=site.bearer)
        try:
            assert early.get("/api/nodes").status_code == 401
            with early.websocket_connect(AGENTS, headers=dict(site.bearer)) as agent:
                agent.send_bytes(encode(Hello(PROTOCOL, "a/b", "0" * 16, "0.1.0")))
                assert "not a valid node name" in decode_down(agent.receive_bytes()).why
            assert not waiting.done()
        finally:
            client.portal.call(gateway.mount, site.app)
        assert waiting.result(30).json() == {"nodes": [], "may_drain": True}


def test_every_route_answers_401_without_a_token(site: Site) -> None:
    walked = routes(site)
    assert len(walked) > 18
    for method, path in walked:
        if path in OPEN_PATHS:
            continue
        for headers in ({}, {"Authorization": "Bearer wrong"}, {"Authorization": "Basic Og=="}, {"Cookie": "zrun=x"}):
            answer = site.client.request(method, path, headers=headers)
            guessed = "Authorization" in headers  # after some guesses the answer is: wait
            assert answer.status_code in ({401, 429} if guessed else {401}), (method, path, answer.status_code)
    assert site.client.get("/healthz").json() == {"status": "ok"}
    with pytest.raises(WebSocketDisconnect), site.client.websocket_connect(AGENTS):
        pass


def test_only_listed_static_files_are_public_and_browsers_are_redirected_to_the_login(site: Site) -> None:
    assert site.client.get("/login.js").status_code == 404
    assert site.client.get("/other.js").status_code == 401
    assert site.client.get("/login/../api/jobs").status_code == 401
    page = site.client.get("/", headers={"Accept": "text/html"}, follow_redirects=False)
    assert (page.status_code, page.headers["location"], page.text) == (303, "/login", "")


def test_every_answer_carries_the_security_headers(site: Site) -> None:
    for path in ("/healthz", "/login", "/api/jobs", "/nothing"):
        answer = site.client.get(path)
        assert answer.headers["content-security-policy"].startswith("default-src 'none'; script-src 'self'")
        assert answer.headers["x-content-type-options"] == "nosniff"
        assert answer.headers["referrer-policy"] == "same-origin"


def test_a_foreign_host_name_is_refused_before_anything_else(site: Site) -> None:
    for host in ("evil.example", "evil.example:7777", "127.0.0.1.evil.example", ""):
        assert site.client.get("/healthz", headers={"Host": host}).status_code == 421, host
    for host in ("localhost:7777", "127.0.0.1", "[::1]:7777"):
        assert site.client.get("/healthz", headers={"Host": host}).status_code == 200, host


def test_the_cookie_allows_writes_only_from_the_dashboards_origin(site: Site) -> None:
    assert site.client.post("/login", json={"token": "wrong"}).status_code == 401
    for nonsense in (b"", b"[]", b"\xff", b'{"token": 3}'):
        assert site.client.post("/login", content=nonsense).status_code == 401
    given = site.client.post("/login", json={"token": TOKEN})
    assert given.status_code == 204
    cookie = given.headers["set-cookie"].lower()
    assert "httponly" in cookie
    assert "samesite=strict" in cookie
    assert site.client.get("/api/jobs").status_code == 200
    assert site.client.post("/api/jobs/toy/save").status_code == 403
    assert site.client.post("/api/jobs/toy/save", headers={"Sec-Fetch-Site": "cross-site"}).status_code == 403
    assert site.client.post("/api/jobs/toy/save", headers={"Origin": "http://evil.example"}).status_code == 403
    assert site.client.post("/api/jobs/toy/save", headers={"Origin": HERE}).status_code == 202
    assert site.client.post("/api/jobs/toy/save", headers={"Sec-Fetch-Site": "same-origin"}).status_code == 202
    with pytest.raises(WebSocketDisconnect), site.client.websocket_connect(AGENTS):
        pass  # a page is no agent


def test_cookies_of_other_programs_on_this_machine_lock_nobody_out(site: Site) -> None:
    ours = site.client.post("/login", json={"token": TOKEN}).headers["set-cookie"].partition(";")[0]
    site.client.cookies.clear()
    for other in (
        'theme={"dark":true}',
        "flag",
        "path=/x",
        "name=Jürgen",
        "a b=c,d",
        '"',
        "=",
        "x[]=\xff",
        "$Version=1",
    ):
        for cookies in (f"{other}; {ours}", f"{ours}; {other}"):
            answer = site.client.get("/api/jobs", headers=[(b"cookie", cookies.encode())])
            assert answer.status_code == 200, cookies
    for wrong in (f"{ours}Jürgen", ours.replace("=", "=é"), ours.replace("zrun", "nurz")):
        assert site.client.get("/api/jobs", headers=[(b"cookie", wrong.encode())]).status_code == 401, wrong


def test_a_session_ends_after_its_time_and_with_the_token() -> None:
    keys = Keys(TOKEN)
    session = keys.new_session(TOKEN, 1000.0)
    assert session is not None
    assert keys.of_session(session, 2000.0) == Grant(Scope.ADMIN, expires_at=1000 + 12 * 3600)
    assert keys.of_session(session, 1000.0 + 13 * 3600) is None
    assert keys.of_token(session, 2000.0) is None, "a cookie is no token"
    for changed in ("9" + session, session.replace("any", "toy-0001"), "\udcff.x.0.y", "admin.any.0.", "...", ""):
        assert keys.of_session(changed, 2000.0) is None, changed
    keys.replace("another-token-of-enough-length")
    assert keys.of_session(session, 2000.0) is None


def test_a_job_is_found_by_id_name_and_prefix(site: Site) -> None:
    for name in ("toy-0001", "toy", "toy-0"):
        assert site.get(f"/api/jobs/{name}").json()["job"] == "toy-0001"
    missing = site.get("/api/jobs/other")
    assert missing.status_code == 404
    assert set(missing.json()) == {"error", "hint"}


def test_strange_input_is_refused_and_never_breaks_anything(site: Site) -> None:
    site.write_log(0, [line(1)])
    for path in (
        "/api/jobs/%00",
        "/api/jobs/..%2f..%2fetc",
        "/api/jobs/" + "x" * 3000,
        "/api/jobs/toy/incidents/0",
        "/api/jobs/toy/incidents/x",
        "/api/jobs/toy/incidents/99999999999999999999",
        "/api/jobs/toy/logs?rank=x",
        "/api/jobs/toy/logs?rank=5-1",
        "/api/jobs/toy/logs?rank=0-999999,0-999999",
        "/api/jobs/toy/logs?rank=../0",
        "/api/jobs/toy/logs?attempt=%00",
        "/api/jobs/toy/logs?stream=/etc/passwd",
        "/api/jobs/toy/logs?grep=(",
        "/api/jobs/toy/logs?since=never",
        "/api/jobs/toy/logs?since=1e400",
        "/api/jobs/toy/logs?since=nan",
        "/api/jobs/toy/logs?tail=-1",
        "/api/jobs/toy/logs?page=x",
        "/api/jobs/toy/logs?page=77,",
        f"/api/jobs/toy/logs?page=1,0:{10**30}.0.0.0.0&from_start=true",
        "/api/jobs/toy/logs?attempt=77",
        "/api/jobs/toy/logs?rank=77",
        "/api/jobs/toy/logs?level=loud",
        "/api/jobs/toy/batches",
        "/api/nothing",
        "/api/jobs?limit=0",
        "/api/jobs/toy/events?after=99999999999999999999999",
    ):
        answer = site.client.get(path, headers=site.bearer)
        assert answer.status_code in {404, 422}, (path, answer.status_code, answer.text)
        assert answer.json()["error"]
    for body in (b"", b"{", b"[]", b"\xff\xfe", b'{"spec": 1}', b'{"spec": {}, "run_dir": "/x", "more": 1}'):
        sent = site.client.post("/api/jobs", content=body, headers={**site.bearer, "content-type": "application/json"})
        assert sent.status_code == 422, body
    assert site.client.post("/api/jobs/toy/stop", json={"now": "maybe"}, headers=site.bearer).status_code == 422
    large = site.client.post("/api/jobs", content=b"x" * (2 << 20), headers=site.bearer)
    assert large.status_code == 413


def test_a_refused_submission_says_why_and_repeats_no_secret(site: Site, tmp_path: Path) -> None:
    good = {"spec": spec_to_dict(JobSpec(name="b", run=["x"])), "run_dir": str(tmp_path / "b-0002")}
    wrong: list[dict[str, Any]] = [
        {**good, "run_dir": "relative/b-0002"},
        {**good, "run_dir": "/x\0/b-0002"},
        {**good, "run_dir": "/x/../b-0002"},
        {**good, "run_dir": str(tmp_path / "no id")},
        {**good, "run_dir": str(tmp_path / "toy-0001")},
        {**good, "spec": {"name": "b"}},
        {**good, "env": {"A=B": "x"}},
        {**good, "env": {"A": "x\0y"}},
        {**good, "spec": spec_to_dict(JobSpec(name="b", run=["x"], secrets=["KEY"]))},
        {**good, "run_dir": "/proc/nowhere/b-0002"},
        {**good, "secrets": {"KEY": ["hunter22-secret"]}},
    ]
    for body in wrong:
        answer = site.client.post("/api/jobs", json=body, headers=site.bearer)
        assert answer.status_code in {409, 422}, (body, answer.text)
        assert "hunter22" not in answer.text
    assert list(site.cluster.jobs) == ["toy-0001"]
    assert site.client.post("/api/jobs", json=good, headers=site.bearer).status_code == 201


def test_submitting_a_job_as_another_user_gives_a_warning(
    site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its folder is open to that user alone."""

    def closed(_: Path) -> None:
        raise PermissionError(13, "Permission denied")

    monkeypatch.setattr("zrun.coordinator.commands.make_unversioned_folder", closed)
    job = {"spec": spec_to_dict(JobSpec(name="b", run=["x"])), "run_dir": str(tmp_path / "b-0002")}
    answer = site.client.post("/api/jobs", json=job, headers=site.bearer)
    assert (answer.status_code, f"uid {os.geteuid()}" in answer.json()["hint"]) == (422, True)


def test_logs_come_from_the_end_filtered_and_merged(site: Site) -> None:
    site.write_log(0, [line(n) for n in range(0, 60, 2)])
    site.write_log(1, [line(n, rank=1, stream="stderr", level="error" if n == 31 else "info") for n in range(1, 60, 2)])
    assert [x["msg"] for x in site.get("/api/jobs/toy/logs", tail=3).json()["lines"]] == [
        "line 57",
        "line 58",
        "line 59",
    ]
    assert [x["msg"] for x in site.get("/api/jobs/toy/logs", rank=0, tail=1).json()["lines"]] == ["line 58"]
    assert [x["msg"] for x in site.get("/api/jobs/toy/logs", level="warning").json()["lines"]] == ["line 31"]
    assert [x["msg"] for x in site.get("/api/jobs/toy/logs", grep="line 1?1$").json()["lines"]] == ["line 1", "line 11"]
    assert len(site.get("/api/jobs/toy/logs", stream="stderr").json()["lines"]) == 30
    assert len(site.get("/api/jobs/toy/logs", since="2026-01-01T00:00:50Z").json()["lines"]) == 10
    first = site.get("/api/jobs/toy/logs", first_error=True, tail=2).json()["lines"]
    assert [x["msg"] for x in first] == ["line 31", "line 33"]


def test_following_one_attempt_omits_the_lines_of_the_next(site: Site) -> None:
    site.write_log(0, [line(1)])
    asked: dict[str, Any] = {"follow": True}
    of_all, of_one = (site.get("/api/jobs/toy/logs", **asked, **more).json() for more in ({}, {"attempt": 1}))
    site.write_log(0, [line(1), line(2)])
    site.write_log(0, [line(3)], attempt=2)
    later = site.get("/api/jobs/toy/logs", **asked, after=of_all["cursor"]).json()
    assert ([x["msg"] for x in later["lines"]], later["attempt"]) == (["line 2", "line 3"], 2)
    for told in (["line 2"], []):
        of_one = site.get("/api/jobs/toy/logs", **asked, attempt=1, after=of_one["cursor"]).json()
        assert ([x["msg"] for x in of_one["lines"]], of_one["attempt"]) == (told, 1)


def test_no_pattern_holds_the_coordinator_up(site: Site) -> None:
    site.write_log(0, [line(1, msg="a" * 5000), line(2, msg="loss \udcff 3")])
    for grep in ("(a+)+b", ".*.*.*.*.*.*x", "(a|a)*b"):
        assert site.get("/api/jobs/toy/logs", grep=grep).json()["lines"] == []
    assert [x["msg"][:4] for x in site.get("/api/jobs/toy/logs", grep="(?i)LOSS .* \\d").json()["lines"]] == ["loss"]
    for grep in ("(((a{999}){999}){999})", "(?=a)", r"(a)\1", "["):
        refused = site.get("/api/jobs/toy/logs", grep=grep)
        assert refused.status_code == 422, grep
        assert "RE2" in refused.json()["hint"]


@pytest.mark.parametrize("levels", [300, 900])
def test_a_deeply_nested_line_is_served_as_text(site: Site, levels: int) -> None:
    texts = ['{"child": [' * (depth // 2) + "1" + "]}" * (depth // 2) for depth in (100, levels)]
    site.write_log(0, [line(1, fields="FIELDS-0"), line(2, fields="FIELDS-1"), line(3)])
    path = site.folder / "logs" / "attempt-1" / "rank-0.jsonl"
    path.write_text(path.read_text().replace('"FIELDS-0"', texts[0]).replace('"FIELDS-1"', texts[1]))
    for asked in ({}, {"from_start": True}, {"after": "1,"}, {"grep": "child|3"}):
        shallow, deep, last = site.get("/api/jobs/toy/logs", **asked).json()["lines"]
        assert (shallow["fields"], last["msg"]) == (json.loads(texts[0]), "line 3")
        assert deep == line(2, msg=texts[1])


@pytest.mark.parametrize("from_start", [False, True])
def test_a_search_that_stops_early_says_so_and_goes_on(site: Site, monkeypatch: Any, from_start: bool) -> None:
    monkeypatch.setattr("zrun.coordinator.jobs.logs.MAX_SCAN_BYTES", 1000)
    site.write_log(0, [line(n) for n in range(60)])
    asked: dict[str, Any] = {"grep": "line 30", "from_start": from_start}
    pages = [site.get("/api/jobs/toy/logs", **asked).json()]
    assert (pages[0]["lines"], pages[0]["stopped_early"]) == ([], True)
    site.write_log(0, [line(30)], attempt=2)  # the search stays in its attempt
    while "next_page" in pages[-1]:
        pages.append(site.get("/api/jobs/toy/logs", **asked, page=pages[-1]["next_page"]).json())
    assert [(page["attempt"], x["msg"]) for page in pages for x in page["lines"]] == [(1, "line 30")]
    assert "stopped_early" not in pages[-1]


def test_a_log_is_read_from_its_start_and_then_followed(site: Site) -> None:
    site.write_log(0, [line(n) for n in range(3)])
    asked: dict[str, Any] = {"from_start": True, "follow": True, "tail": 2}
    first = site.get("/api/jobs/toy/logs", **asked).json()
    second = site.get("/api/jobs/toy/logs", **asked, page=first["next_page"]).json()
    site.write_log(0, [line(n) for n in range(4)])
    third = site.get("/api/jobs/toy/logs", after=second["cursor"]).json()
    messages = [[x["msg"] for x in page["lines"]] for page in (first, second, third)]
    assert messages == [["line 0", "line 1"], ["line 2"], ["line 3"]]
    assert (first["stopped_early"], "next_page" in second) == (False, False)


def test_the_tail_of_a_large_log_is_returned(site: Site) -> None:
    site.write_log(0, [line(1, msg="x" * 1000, i=i) for i in range(15_000)])
    found = site.get("/api/jobs/toy/logs", tail=2).json()["lines"]
    assert [x["i"] for x in found] == [14_998, 14_999]


def test_the_routes_for_checkpoints_incidents_and_events_respond(site: Site) -> None:
    (site.folder / "checkpoints" / "step-000002").mkdir(parents=True)
    kept = site.get("/api/jobs/toy/checkpoints").json()["checkpoints"]
    assert [(c["step"], c["state"]) for c in kept] == [(2, "partial")]
    assert site.get("/api/jobs/toy/incidents").json() == {"job": "toy-0001", "incidents": []}
    assert site.get("/api/jobs/toy/incidents/1").status_code == 404
    assert site.client.post("/api/jobs/toy/save", headers=site.bearer).json()["event"] == 2
    site.file_writer.drain(5)
    events = site.get("/api/jobs/toy/events").json()["events"]
    assert [e["event"] for e in events if "event" in e] == ["Submitted", "Command"]
    assert site.get("/api/jobs/toy/events", after=1).json()["events"][0]["n"] == 2
    assert site.get("/api/jobs/toy/describe").json()["spec"]["run"] == ["x.py"]
    assert 'zrun_jobs{state="PENDING"} 1.0' in site.get("/metrics").text
    assert site.get("/api/openapi.json").json()["info"]["title"] == "zrun coordinator"
    assert site.client.post("/api/jobs/toy/resume", headers=site.bearer).status_code == 409
    assert site.client.post("/api/jobs/toy/stacks", headers=site.bearer).status_code == 409


def test_stacks_are_grouped_by_equal_stack(site: Site) -> None:
    place = site.folder / "stacks" / "20260101-000000-000" / "stacks"
    assert site.get("/api/jobs/toy/stacks").status_code == 404
    place.mkdir(parents=True)
    for rank in range(3):
        where = "all_reduce" if rank != 1 else "loader"
        (place / f"rank-{rank}.txt").write_text(f"Thread 0x00007f0{rank}aaaa1234\n  File x in {where}\n")
    (place / "grouped-n1.txt").write_text("not a rank")
    (place / "rank-9.txt").symlink_to("/etc/hostname")
    found = site.get("/api/jobs/toy/stacks").json()
    assert [g["ranks"] for g in found["groups"]] == [[0, 2], [1]]


def test_links_and_pipes_that_a_job_leaves_in_its_folder_lead_nowhere(site: Site, tmp_path: Path) -> None:
    """The coordinator may be allowed to read what the job is not."""
    secret = tmp_path / "shadow"
    secret.write_text('root:hunter22\n{"msg": "hunter22", "n": 1}\n')
    site.write_log(0, [line(1)])
    logs = site.folder / "logs" / "attempt-1"
    (logs / "rank-1.jsonl").symlink_to(secret)
    os.mkfifo(logs / "rank-2.jsonl")
    (site.folder / "logs" / "attempt-2").symlink_to(tmp_path)
    (site.folder / "data.json").symlink_to(secret)
    site.file_writer.drain(5)
    (site.folder / "events.jsonl").unlink()
    (site.folder / "events.jsonl").symlink_to(secret)
    incident = site.folder / "incidents" / "0001" / "stacks"
    incident.mkdir(parents=True)
    os.mkfifo(incident / "rank-0.txt")
    site.cluster.jobs["toy-0001"].state.incidents.append(Incident(1, 1, FaultClass.CRASH, 3.0, "rank 1 killed"))
    for path in (
        "logs?attempt=1",
        "logs?attempt=1&first_error=true",
        "logs?attempt=1&follow=true",
        "logs",
        "events",
        "batches",
        "incidents/1",
        "checkpoints",
    ):
        answer = site.client.get(f"/api/jobs/toy/{path}", headers=site.bearer)
        assert answer.status_code in {200, 404}, (path, answer.text)
        assert "hunter22" not in answer.text, path
    assert site.client.post("/api/jobs/toy/save", headers=site.bearer).status_code == 202
    site.file_writer.drain(5)
    assert secret.read_text().count("\n") == 2, "nothing is written through a link either"


def test_the_stream_gives_the_newest_status_at_most_twice_a_second() -> None:
    async def scene() -> tuple[list[tuple[int, str]], float]:
        steps = {"a-0001": 0, "b-0002": 0}
        changes = ChangeFeed()
        for job in steps:
            changes.mark_changed(job)
        found: list[tuple[int, str]] = []
        started = time.monotonic()
        async for changed in changes.changed():
            found += [(version, f"{job}:{steps[job]}") for version, job in changed]
            if len(found) == 2:
                for n in range(1, 100):
                    steps["b-0002"] = n
                    changes.mark_changed("b-0002")
                changes.mark_changed("a-0001")
            if len(found) == 4:
                changes.close()
        return found, time.monotonic() - started

    found, took = asyncio.run(scene())
    assert [text for _, text in found] == ["a-0001:0", "b-0002:0", "b-0002:99", "a-0001:0"]
    assert [version for version, _ in found] == sorted(version for version, _ in found)
    assert took >= EVERY_S


def test_secret_values_are_redacted_everywhere() -> None:
    redactor = Redactor(["hunter22", 'quo"ted\n', "abc"])
    value = {"a": ["x hunter22 y", {"hunter22": 1}], "b": 3, "c": "abc", "d": json.dumps('quo"ted\n')}
    assert redactor.value(value) == {"a": [f"x {MASK} y", {MASK: 1}], "b": 3, "c": "abc", "d": f'"{MASK}"'}


def test_binding_beyond_loopback_needs_an_explicit_option(tmp_path: Path) -> None:
    with pytest.raises(UsageError) as refused:
        run_coordinator(CoordinatorConfig(dir=tmp_path, host="0.0.0.0"))
    assert "--tls-cert" in refused.value.hint
    assert "--plain-http" in refused.value.hint
    assert is_loopback("::1")
    assert is_loopback("localhost")
    assert not is_loopback("example.org")


def test_a_port_in_use_a_bad_journal_and_a_bad_token_are_errors_for_people(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    with bind("127.0.0.1", 0) as taken, pytest.raises(LaunchError, match="cannot listen on"):
        run_coordinator(CoordinatorConfig(dir=tmp_path, port=taken.getsockname()[1]))
    (tmp_path / "journal.db").write_bytes(b"nonsense" * 1000)
    with pytest.raises(ZrunError) as damaged:
        run_coordinator(CoordinatorConfig(dir=tmp_path))
    assert "mv " in damaged.value.hint
    assert capfd.readouterr().err == "", "the command line says it, in words and once"
    (tmp_path / "token").chmod(0o644)
    with pytest.raises(ZrunError, match="is readable by other users"):
        read_token(tmp_path / "token")
    (tmp_path / "token").chmod(0o600)
    (tmp_path / "token").write_text("short")
    with pytest.raises(ZrunError, match="does not contain a valid token"):
        read_token(tmp_path / "token")


def test_the_batch_route_matches_the_batches_command(site: Site) -> None:
    facts = DataFacts("samples", "numbers:12", 0, 4, drop_last=True, samples=12)
    assert site.get("/api/jobs/toy/batches").status_code == 404
    (site.folder / "data.json").write_text(json.dumps(facts.to_dict()))
    told = site.get("/api/jobs/toy/batches", step=2).json()
    assert told | {"data": 0} == {
        "job": "toy-0001",
        "batch": str(BatchIndex(facts).name(2)),
        "epoch": 0,
        "ordinal": 2,
        "skipped": False,
        "step": 2,
        "samples": [4, 5, 6, 7],
        "samples_are": "indices of the dataset",
        "known_end": True,
        "data": 0,
    }
    assert site.get("/api/jobs/toy/batches", batch=told["batch"]).json() == told
    assert site.get("/api/jobs/toy/batches").json()["step"] == 1
    for asked in ({"step": 0}, {"batch": "e0-s000002-00000000"}, {"step": 1, "batch": told["batch"]}):
        assert site.get("/api/jobs/toy/batches", **asked).status_code == 422


@pytest.mark.parametrize("odd", ["10000000000000000000000000", '"\\udce9"'])
def test_what_the_journal_cannot_hold_is_refused(site: Site, tmp_path: Path, odd: str) -> None:
    headers = {**site.bearer, "content-type": "application/json"}
    body = f'{{"spec": {{"name": "a", "run": ["x.py"], "nproc_per_node": {odd}}}, "run_dir": "{tmp_path}/a-0001"}}'
    for path, content in (("", body), ("/toy/resume", f'{{"options": {{"x": {odd}}}}}')):
        refused = site.client.post(f"/api/jobs{path}", content=content, headers=headers)
        assert refused.status_code in {400, 409, 422}, refused.text
    assert list(site.cluster.jobs) == ["toy-0001"]


def test_describe_shows_the_spec_and_the_limits_in_force(site: Site) -> None:
    shown = site.get("/api/jobs/toy/describe").json()
    assert shown["spec"]["restart"]["max_restarts"] == 10
    assert {x["name"] for x in shown["effective_limits"]} >= {"setup", "first_step", "step", "save", "exit"}
    assert shown["limits"]["exit"] == "60 s (auto: then a suspect, which is killed after 10 min without work)"


@pytest.mark.parametrize("seed", [0, 1])
def test_a_relaunch_asks_for_a_resume_only_if_the_job_has_changed(site: Site, seed: int) -> None:
    def relaunch(**fields: Any) -> int:
        spec = spec_to_dict(JobSpec(name="toy", run=["x.py"], torchrun=Torchrun(), **fields))
        (site.folder / "resume.json").write_text(json.dumps({"relaunched": True, "spec": spec}))
        site.cluster.handle_commit(last := submit_embedded(site.cluster, RunFolder(site.folder)))
        return last

    before = relaunch()
    assert relaunch(seed=seed) - before == 1 + seed
