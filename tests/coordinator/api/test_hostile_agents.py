"""A broken or malicious agent loses its connection without affecting others."""

import contextlib
import json
import math
import pickle
import socket
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import hypothesis
import pytest
from hypothesis import strategies as st
from tests.coordinator.conftest import FakeAgent, Served, still_served
from tests.support.coordinator.site import Site
from websockets.exceptions import ConnectionClosed

from zrun.coordinator.api.agents import register_connection
from zrun.coordinator.timers import Sweep
from zrun.core.errors import ProtocolError
from zrun.core.ipc.rows import ROW
from zrun.wire.frames import PROTOCOL, decode_up, encode
from zrun.wire.order import Goodbye
from zrun.wire.report import CheckpointInfo, Doing, Hello, JobReport, MemoryCopy, NodeReport, Vitals

TRIPWIRE = """
import os, sys
def look(event, _args):
    if event == "pickle.find_class":
        os.write(handle, b"unpickled\\n")
handle = os.open(os.environ["TRIPWIRE"], os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
sys.addaudithook(look)
"""

WORDS = st.sampled_from(["", "a", "toy", "../../x", "\x00", "<b>", "é" * 300, "0", "-1", "e0-s000004-00000007"])
NUMBERS = st.sampled_from([0, 1, 2, 3, -1, 2**31, 2**63 - 1, -(2**63)])
TIMES = st.sampled_from([0.0, 1.5, -1.0, 1e308, math.inf, math.nan])
ANYTHING = st.recursive(
    st.none() | st.booleans() | WORDS | NUMBERS | TIMES,
    lambda x: st.lists(x, max_size=2) | st.dictionaries(WORDS, x, max_size=2),
    max_leaves=4,
)
FAILURE = st.fixed_dictionaries(
    {},
    optional=dict.fromkeys(("rank", "node", "at", "step", "message", "traceback", "last_lines"), ANYTHING)
    | {"kind": st.sampled_from(["raised", "signaled", "hung", "nonsense", None])},
)
ROWS = st.builds(
    lambda rows, rest: b"".join(rows) + rest,
    st.lists(st.binary(min_size=ROW.size, max_size=ROW.size), max_size=3),
    st.sampled_from([b"", b"", b"x"]),
)
JOB_REPORTS = st.builds(
    JobReport,
    doing=st.sampled_from(Doing),
    attempt=NUMBERS,
    seen=NUMBERS,
    rows=ROWS,
    collected=NUMBERS,
    failures=st.lists(FAILURE, max_size=3),
    settled=st.booleans(),
    checkpoints=st.lists(st.builds(CheckpointInfo, NUMBERS, WORDS, WORDS, NUMBERS, TIMES, WORDS), max_size=2),
    save_failures=st.lists(st.dictionaries(st.sampled_from(["step", "error"]), ANYTHING), max_size=2),
    resumed_step=st.none() | NUMBERS,
    stopped_at=st.none() | NUMBERS,
    term_seen=st.booleans(),
    total_steps=NUMBERS,
    metrics=st.dictionaries(WORDS, ANYTHING, max_size=2),
    warnings=st.lists(WORDS, max_size=2),
    phase_names=st.dictionaries(WORDS, WORDS, max_size=2),
    pruned=st.lists(NUMBERS, max_size=2),
    standings=st.dictionaries(WORDS, st.lists(st.lists(NUMBERS, max_size=9), max_size=2), max_size=2),
    collective_timeout_s=TIMES,
    master_port=NUMBERS,
    standbys=st.lists(NUMBERS, max_size=2),
    memory=st.none() | st.builds(MemoryCopy, NUMBERS, NUMBERS),
)


@pytest.fixture(scope="module")
def lone(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    one = Site(tmp_path_factory.mktemp("site"))
    yield one
    one.file_writer.close()


@pytest.mark.long
@hypothesis.settings(
    max_examples=50, deadline=None, database=None, derandomize=True, suppress_health_check=list(hypothesis.HealthCheck)
)
@hypothesis.given(st.lists(JOB_REPORTS, min_size=1, max_size=3), TIMES, WORDS)
def test_any_well_formed_report_keeps_the_sweep_running_and_responses_valid_json(
    lone: Site, told: list[JobReport], at: float, address: str
) -> None:
    cluster = lone.cluster
    boot = f"boot{cluster.pipeline.event_count}-{time.monotonic_ns()}"
    link = register_connection(cluster, Hello(PROTOCOL, "odd", boot, "test"))
    for serial, job_report in enumerate(told, 1):
        report = NodeReport(
            "odd", boot, serial, 0, {"toy-0001": job_report, "none": job_report}, Vitals(), at, address=address
        )
        with contextlib.suppress(ProtocolError):
            heard = decode_up(encode(report))
            assert isinstance(heard, NodeReport)
            cluster.report(link, heard)
        cluster.handle_commit(lone.journal.n)
    Sweep(cluster).run()
    cluster.handle_commit(lone.journal.n)
    for path in ("/api/jobs", "/api/jobs/toy", "/api/jobs/toy/describe", "/api/jobs/toy/incidents", "/metrics"):
        answer = lone.get(path)
        assert answer.status_code == 200, (path, answer.text)


@hypothesis.settings(max_examples=300, deadline=None, database=None)
@hypothesis.given(st.data())
def test_a_good_frame_with_bytes_changed_is_read_or_refused_and_breaks_nothing(data: st.DataObject) -> None:
    job_report = JobReport(Doing.RUNNING, 1, 1, rows=b"\0" * 64, failures=[{"rank": 1}], metrics={"loss": 1.0})
    frame = bytearray(encode(NodeReport("a", "b", 1, 1, {"toy-0001": job_report}, Vitals(), 1.0)))
    for _ in range(data.draw(st.integers(1, 4))):
        frame[data.draw(st.integers(0, len(frame) - 1))] = data.draw(st.integers(0, 255))
    with contextlib.suppress(ProtocolError):
        assert decode_up(bytes(frame)) is not None


@pytest.fixture(scope="module")
def wired(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Served, Path]]:
    """One coordinator for all of this, that would tell of any unpickling."""
    place = tmp_path_factory.mktemp("wired")
    (place / "sitecustomize.py").write_text(TRIPWIRE)
    (place / "home").mkdir()
    served = Served("dir", place / "home", env={"PYTHONPATH": str(place), "TRIPWIRE": str(place / "unpickled")})
    yield served.start(), place / "unpickled"
    served.close()


@pytest.fixture
def watched(wired: tuple[Served, Path], agent: Any) -> Iterator[Any]:
    """The coordinator and an honest agent; both are well in the end."""
    served, wire = wired
    honest = agent(served, node=f"honest{time.monotonic_ns()}")
    honest.report()
    assert wire.read_bytes() == b""
    yield served, honest
    assert wire.read_bytes() == b""
    still_served(honest)
    assert served.get("/healthz") == {"status": "ok"}


class Payload:
    def __reduce__(self) -> Any:
        return print, ("it was opened",)


@pytest.mark.long
def test_pickles_are_opened_nowhere(watched: Any, agent: Any) -> None:
    served, _ = watched
    raw = pickle.dumps(Payload())
    odd = agent(served, node="odd")
    odd.socket.send(raw)
    assert odd.closed()[0] == 1008
    with served.http() as client:
        for path in ("/api/jobs", "/login", "/api/jobs/x/resume"):
            for kind in ("application/json", "application/x-pickle", "application/octet-stream"):
                assert client.post(path, content=raw, headers={"content-type": kind}).status_code in {
                    400,
                    401,
                    404,
                    422,
                }


def test_another_incarnation_of_an_agent_cannot_report_for_the_connected_one(watched: Any, agent: Any) -> None:
    served, honest = watched
    old = agent(served, node="odd", boot="new")
    old.boot = "old"
    old.report()
    assert old.closed()[0] == 1008
    still_served(honest)  # it counts as alive for a lease
    taken = FakeAgent(served, node=honest.node, boot="stolen").connect()
    assert "already connected" in taken.expect(Goodbye, honest.report).why
    taken.close()
    still_served(honest)


@pytest.mark.long
def test_an_agent_that_sends_without_end_and_never_reads_delays_nobody(watched: Any) -> None:
    served, honest = watched
    deaf = FakeAgent(served, node="deaf").connect()
    deaf.socket.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 2048)
    with contextlib.suppress(ConnectionClosed, OSError):
        for _ in range(300):
            deaf.report()
    still_served(honest)
    deaf.close()


def raw_connection(served: Any, text: bytes = b"") -> socket.socket:
    one = socket.create_connection(("127.0.0.1", served.port), timeout=30)
    one.sendall(text)
    return one


def test_an_unbounded_request_header_is_cut_off(watched: Any) -> None:
    served, _ = watched
    with raw_connection(served, b"GET /healthz HTTP/1.1\r\nX: ") as one:
        try:
            for _ in range(200):
                one.sendall(b"a" * 10_000)
            job_report = one.recv(100)
        except ConnectionError:
            job_report = b"HTTP/1.1 431, but the reset overtook it"
    assert job_report.startswith(b"HTTP/1.1 431")


@pytest.mark.parametrize("count", [300, pytest.param(20_000, marks=pytest.mark.long)])
@pytest.mark.long
def test_a_connection_flood_locks_nobody_out(watched: Any, agent: Any, count: int) -> None:
    served, honest = watched
    held: list[socket.socket] = []
    over = threading.Event()

    def crowd() -> None:
        for n in range(count):
            with contextlib.suppress(OSError):
                one = raw_connection(served, b"GET / HTTP/1.1\r\nHost: 127" if n % 2 else b"")
                held.append(one) if n % 10 == 0 else one.close()
        over.set()

    thread = threading.Thread(target=crowd)
    thread.start()
    try:
        still_served(honest)
        agent(served, node="late").report()
        assert served.get("/api/jobs")["total"] == 0
        assert over.wait(280)
        still_served(honest)
    finally:
        thread.join()
        for one in held:
            one.close()


def test_a_stream_of_nonsense_on_the_socket_of_http_is_answered_or_closed(watched: Any) -> None:
    served, _ = watched
    for text in (
        b"\x16\x03\x01\x02\x00\x01\x00",
        b"GET\r\n\r\n",
        b"GET / HTTP/9.9\r\n\r\n",
        b"\x00" * 2000,
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
        b"POST /login HTTP/1.1\r\nHost: localhost\r\nContent-Length: -5\r\n\r\n",
        b"POST /login HTTP/1.1\r\nHost: localhost\r\nContent-Length: 5\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\nGET /",
        b"GET /api/agents HTTP/1.1\r\nHost: localhost\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\r\n",
        b"GET http://evil.example/ HTTP/1.1\r\nHost: evil.example\r\n\r\n",
        b"CONNECT x:1 HTTP/1.1\r\nHost: localhost\r\n\r\n",
        b"GET /\xff\xfe HTTP/1.1\r\nHost: localhost\r\n\r\n",
        b"GET /%ff%00 HTTP/1.1\r\nHost: local\xffhost\r\n\r\n",
    ):
        with raw_connection(served, text) as one:
            one.shutdown(socket.SHUT_WR)
            answer = b""
            with contextlib.suppress(OSError):
                answer = one.recv(1000)
            assert not answer.startswith(b"HTTP/1.1 5"), (text, answer)
            assert not answer.startswith(b"HTTP/1.1 2"), (text, answer)


def test_requests_that_break_off_leave_nothing_in_the_log(watched: Any) -> None:
    served, honest = watched
    before = (served.home / "coordinator.log").stat().st_size
    for _ in range(30):
        raw_connection(served, b"POST /login HTTP/1.1\r\nHost: localhost\r\nContent-Length: 100\r\n\r\n{").close()
    still_served(honest)
    assert served.get("/api/jobs")["total"] == 0
    new = (served.home / "coordinator.log").read_bytes()[before:]
    assert b"exception" not in new.lower(), new[:2000]


def test_a_wrong_token_is_one_line_in_the_log(watched: Any) -> None:
    served, _ = watched
    with served.http() as client:
        assert client.get("/api/jobs", headers={"Authorization": "Bearer wrong"}).status_code == 401
    lines = [json.loads(line) for line in (served.home / "coordinator.log").read_text().splitlines()]
    told = [line["peer"] for line in lines if line.get("why") == "wrong token for /api/jobs"]
    assert told == ["127.0.0.1"]
