"""Agent connections and the status stream over real sockets: isolation, delivery and invalid input."""

import contextlib
import json
import threading
from typing import Any

import httpx2
import pytest
import schemathesis
from tests.coordinator.conftest import UNMANAGED
from websockets.exceptions import ConnectionClosed, InvalidStatus
from websockets.sync.client import connect

from zrun.wire.frames import LARGEST_UP


@pytest.fixture
def pair(serve: Any, agent: Any) -> Any:
    """A coordinator, an honest agent and a second connection for mischief."""
    served = serve()
    honest = agent(served, node="honest")
    honest.report()
    return served, honest, agent(served, node="odd")


def test_garbage_text_and_giant_frames_close_their_own_connection_alone(pair: Any, agent: Any, kit: Any) -> None:
    served, honest, odd = pair
    odd.socket.send(b"\xc1 nothing that msgpack knows")
    code, reason = odd.closed()
    assert code == 1008
    assert "invalid frame" in reason
    talker = agent(served, node="talker")
    talker.socket.send("text")
    assert talker.closed()[0] == 1008
    giant = agent(served, node="giant")
    with contextlib.suppress(ConnectionClosed):  # it may be closed while the rest of the frame is still on its way
        giant.socket.send(b"x" * (LARGEST_UP + 1))
    assert giant.closed()[0] in {0, 1008, 1009}  # 0: the reset overtook the reason
    impostor = agent(served, node="impostor")
    impostor.node = "honest"
    impostor.report()
    assert impostor.closed()[0] == 1008
    kit.still_served(honest)


def test_an_agent_of_another_protocol_is_notified_and_may_keep_its_ranks(pair: Any, kit: Any) -> None:
    """A coordinator is upgraded first: what runs on the nodes must not end with that."""
    with connect(
        f"ws://127.0.0.1:{pair[0].port}/api/agents",
        additional_headers={"Authorization": f"Bearer {pair[0].token}"},
    ):
        pass  # one that does not wait to be let in is not turned away
    one = kit.FakeAgent(pair[0], "not-upgraded")
    one.connect(protocol=4, zrun="0.10.0")
    code, why = one.closed()
    served = pair[0]
    (rejection,) = (line for line in served.log().splitlines() if "agent rejected" in line)
    assert "not-upgraded" in rejection
    assert (code, one.heard) == (1008, [])
    assert why.endswith("the agent of zrun 0.10.0 protocol 4: install the same zrun on both")


def test_a_taken_name_and_a_bad_name_get_a_goodbye_with_a_hint(pair: Any, kit: Any) -> None:
    served, honest, _ = pair
    for hello, why in (
        ({"node": "honest", "boot": "other"}, "already connected"),
        ({"node": "../x"}, "not a valid node name"),
    ):
        one = kit.FakeAgent(served)
        one.connect(**hello)
        assert why in one.expect(kit.Goodbye, honest.report).why
        assert one.closed()[0] == 1008
        one.close()
    kit.still_served(honest)


def test_a_rebooted_node_rejoins_while_its_old_connection_is_still_open(pair, agent, kit):
    served, dead, _ = pair
    kit.still_served(dead)
    kit.still_served(agent(served, node=dead.node, boot="rebooted"))
    assert dead.closed()[0] == 1013


def test_an_agent_without_the_token_gets_401(pair: Any) -> None:
    served, _, _ = pair
    for headers in ({}, {"Authorization": "Bearer wrong"}):
        with pytest.raises(InvalidStatus) as refused:
            connect(f"ws://127.0.0.1:{served.port}/api/agents", additional_headers=headers, **UNMANAGED)
        assert refused.value.response.status_code == 401


def test_the_stream_delivers_changes_over_http(serve: Any, agent: Any, kit: Any, tmp_path: Any) -> None:
    served = serve()
    seen: list[tuple[str, str]] = []
    ready, done = threading.Event(), threading.Event()

    def follow() -> None:
        with served.http() as client, client.stream("GET", "/api/stream") as answer:
            assert answer.headers["content-type"].startswith("text/event-stream")
            ready.set()
            event: dict[str, str] = {}
            for line in answer.iter_lines():
                name, _, value = line.partition(": ")
                event[name] = value
                if not line and "data" in event:
                    status = json.loads(event["data"])
                    seen.append((event["id"], status["state"]))
                    event = {}
                    if status["state"] == "RUNNING":
                        break
        done.set()

    reader = threading.Thread(target=follow)
    reader.start()
    assert ready.wait(kit.DEADLINE_S)
    body = {"spec": kit.spec_to_dict(kit.spec("s")), "run_dir": str(tmp_path / "s-0001")}
    served.post("/api/jobs", body, 201)
    one = agent(served)
    one.report()
    one.order("s-0001", lambda o: o.run is not None)
    one.report("s-0001", doing=kit.Doing.RUNNING, attempt=1, seen=1, rows=kit.rows(4), resumed_step=0)
    assert done.wait(kit.DEADLINE_S), seen
    reader.join()
    assert seen[-1][1] == "RUNNING"
    assert [int(n) for n, _ in seen] == sorted(int(n) for n, _ in seen)


def test_a_stream_does_not_keep_the_coordinator_from_ending(serve: Any) -> None:
    served = serve()
    with served.http() as client, client.stream("GET", "/api/stream"):
        served.process.terminate()
        assert served.ended() == 7


def test_stacks_reach_the_agents_of_the_job(serve: Any, agent: Any, kit: Any, tmp_path: Any) -> None:
    served = serve()
    served.post("/api/jobs", {"spec": kit.spec_to_dict(kit.spec("s")), "run_dir": str(tmp_path / "s-0001")}, 201)
    one = agent(served)
    one.report()
    one.order("s-0001", lambda o: o.run is not None)
    taken = served.post("/api/jobs/s/stacks")
    asked = one.expect(kit.Stacks)
    assert asked.job == "s-0001"
    assert asked.into.endswith(f"s-0001/stacks/{taken['taken']}")


@pytest.mark.parametrize("count", [8, pytest.param(150, marks=pytest.mark.long)])
def test_no_request_that_follows_the_api_description_breaks_the_coordinator(
    serve: Any, kit: Any, tmp_path: Any, count: int
) -> None:
    served = serve()
    body = {"spec": kit.spec_to_dict(kit.spec("s")), "run_dir": str(tmp_path / "s-0001")}
    served.post("/api/jobs", body, 201)
    schema = schemathesis.openapi.from_dict(served.get("/api/openapi.json"))
    schema.config.base_url = served.address
    headers = {"Authorization": f"Bearer {served.token}"}
    calls = 0
    for operation in schema.get_all_operations():
        found: Any = operation.ok()  # type: ignore[union-attr]
        if found.path in {"/api/stream", "/api/stream/page", "/login", "/logout"}:
            continue
        for n, case in enumerate(_cases(found, count)):
            answer = case.call(headers=headers)
            calls += 1
            assert answer.status_code < 500, (case.formatted_path, case.query, answer.text)
            if n % 8 == 0 and found.path != "/healthz":  # without the token: refused, then rate-limited
                assert case.call().status_code in {400, 401, 429}, (case.formatted_path, case.query)
    assert calls > 100
    assert httpx2.get(f"{served.address}/healthz").status_code == 200


def _cases(operation: Any, count: int) -> list[Any]:
    import hypothesis

    found: list[Any] = []

    @hypothesis.settings(
        max_examples=count,
        database=None,
        deadline=None,
        derandomize=True,
        phases=[hypothesis.Phase.generate],
        suppress_health_check=list(hypothesis.HealthCheck),
    )
    @hypothesis.given(operation.as_strategy())
    def collect(case: Any) -> None:
        found.append(case)

    collect()
    return found
