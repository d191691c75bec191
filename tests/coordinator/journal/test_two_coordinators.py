"""Leader election, referral and failover between two coordinators on PostgreSQL."""

import signal
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import httpx2
import pytest
from tests.support.coordinator.journal_server import server
from tests.support.postgres_server import Postgres
from websockets.exceptions import InvalidStatus
from websockets.sync.client import connect

from zrun.client.http import Client
from zrun.coordinator.journal.log import Journal, Listener
from zrun.coordinator.journal.postgres import PostgresStore
from zrun.core.auth.leader import LEADER_HEADER, LeaderLocator
from zrun.core.errors import UsageError
from zrun.decisions.events import Command

__all__ = ["server"]


@pytest.fixture
def schema(server: Postgres, request: pytest.FixtureRequest) -> str:
    """Address of an empty schema of its own: several clusters can share a database."""
    import sqlalchemy as sa

    name = f"s{abs(hash(request.node.name))}"
    engine = sa.create_engine(server.url.replace("postgresql:", "postgresql+psycopg:"))
    with engine.begin() as connection:
        connection.execute(sa.schema.CreateSchema(name))
    engine.dispose()
    return f"{server.url}?options=-csearch_path%3D{name}"


@pytest.fixture
def pair(serve: Callable[..., Any], schema: str) -> tuple[Any, Any]:
    """(the leader, the one that stands by), with one token."""
    leader = serve(journal=schema)
    standby = serve(journal=schema, token_of=leader, wait=False)
    return leader, standby


def test_one_leads_and_the_standby_redirects_then_takes_over_with_all_decisions(
    pair: tuple[Any, Any], kit: Any, tmp_path: Path
) -> None:
    leader, standby = pair
    kit.eventually(lambda: leader.address in standby.log(), "the one that stands by to know the leader")
    port = standby.listening_port()
    refused = httpx2.get(f"http://127.0.0.1:{port}/api/jobs", headers={"Authorization": f"Bearer {leader.token}"})
    assert (refused.status_code, refused.headers[LEADER_HEADER]) == (503, leader.address)
    assert httpx2.get(f"http://127.0.0.1:{port}/api/jobs").status_code == 401
    with pytest.raises(InvalidStatus) as referred:  # only the leader knows whom it invited
        connect(f"ws://127.0.0.1:{port}/api/agents", additional_headers={"Authorization": "Bearer zrun-join-x"})
    assert referred.value.response.headers[LEADER_HEADER] == leader.address
    both = f"http://127.0.0.1:{port},{leader.address}"
    job = leader.submit(kit.spec(), tmp_path / "toy-0001")
    with Client(both, leader.token) as client:
        assert [one["job"] for one in client.jobs()] == [job]
        leader.kill()
        assert [one["job"] for one in client.jobs()] == [job], "the very next question is answered by the other one"
    assert "leadership acquired" in standby.log()


@pytest.mark.long
def test_a_leader_that_stalls_is_followed_and_steps_back_when_it_wakes(pair: tuple[Any, Any], kit: Any) -> None:
    leader, standby = pair
    kit.eventually(lambda: leader.address in standby.log(), "the one that stands by to know the leader")
    leader.process.send_signal(signal.SIGSTOP)
    kit.eventually(lambda: '"leadership acquired"' in standby.log(), "the lead to be taken")
    leader.process.send_signal(signal.SIGCONT)
    kit.eventually(lambda: "leadership lost" in leader.log(), "the old leader to notice")
    kit.eventually(lambda: "following; the leader is at" in leader.log(), "the old leader to follow")
    assert leader.process.poll() is None


def test_writes_missed_during_a_database_outage_are_retried(server: Postgres, schema: str) -> None:
    store = PostgresStore(schema)
    assert store.try_to_lead()
    journal = Journal(store)
    assert list(journal.replay()) == []
    committed: list[int] = []
    trouble: list[str | None] = []
    journal.start(Listener(committed.append, trouble.append))
    journal.append("a-1234", 1.0, Command("stop"))
    _until(lambda: committed == [1])
    server.stop()
    journal.append("a-1234", 2.0, Command("restart"))
    _until(lambda: trouble and trouble[0])
    server.start()
    _until(lambda: committed == [1, 2])
    assert trouble[-1] is None
    journal.close()
    again = PostgresStore(schema)
    assert again.try_to_lead()
    other = Journal(again)
    assert [entry.event for entry in other.replay()] == [Command("stop"), Command("restart")]
    assert not PostgresStore(schema).try_to_lead(), "one leads"
    other.close()


def _until(true: Callable[[], Any]) -> None:
    until = time.monotonic() + 60
    while not true():
        assert time.monotonic() < until
        time.sleep(0.02)


def test_the_client_rotates_through_coordinators_and_follows_redirects() -> None:
    where, known = LeaderLocator(), "http://a, http://b"
    assert where.now(known) == "http://a"
    where.failed()
    assert where.now(known) == "http://b"
    where.failed("http://c")
    assert where.now(known) == "http://c"
    where.failed()
    assert where.now(known) == "http://b", "what was said is out of date: ask who said it again"
    where.failed()
    assert where.now(known) == "http://a"


@pytest.mark.parametrize("address", ["nonsense", "mysql://x/y"])
def test_an_address_that_is_not_postgresql_is_refused(address: str) -> None:
    with pytest.raises(UsageError, match=r"postgresql|PostgreSQL"):
        PostgresStore(address)


def test_a_node_stays_drained_under_the_next_leader(
    serve: Callable[..., Any], agent: Any, kit: Any, schema: str
) -> None:
    leader = serve(journal=schema)
    agent(leader, node="n1").report()
    kit.eventually(lambda: leader.get("/api/nodes")["nodes"], "the node to join")
    leader.post("/api/nodes/n1/drain")
    leader.kill()
    successor = serve(journal=schema, token_of=leader)
    assert [(node["node"], node["drained"]) for node in successor.get("/api/nodes")["nodes"]] == [("n1", True)]
