"""Leader election through a real PgBouncer, also mixed with direct connections."""

import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from types import SimpleNamespace

import psycopg
import pytest
import sqlalchemy as sa
from tests.support.coordinator.journal_server import server

from zrun.coordinator.journal import postgres
from zrun.coordinator.journal.store import JournalError, LeadLostError

__all__ = ["server"]  # a fixture
pytestmark = [pytest.mark.long, pytest.mark.system("initdb", "pgbouncer")]


@pytest.fixture(scope="module")
def routes(server):
    with server.pgbouncer("transaction") as transaction, server.pgbouncer("session") as session:
        yield {"transaction": transaction, "session": session, "direct": server.url.rpartition("/")[0]}


@pytest.fixture
def urls(server, routes):
    name = f"d{uuid.uuid4().hex}"
    with psycopg.connect(server.url, autocommit=True) as connection:
        connection.execute(f"CREATE DATABASE {name}")
    return {route: f"{url}/{name}" for route, url in routes.items()}


@pytest.fixture
def store(urls):
    with ExitStack() as stack:
        yield lambda route: stack.enter_context(closing(postgres.PostgresStore(urls[route])))


@pytest.fixture
def clock(monkeypatch):
    fake = SimpleNamespace(now=0.0, monotonic=lambda: fake.now)
    monkeypatch.setattr(postgres, "time", fake)
    return fake


def write(store, n, text):
    """Retries once on a new connection, as the journal's writer would."""
    rows = [{"n": n, "job": None, "at": 0.0, "wall": "", "event": text}]
    try:
        store.commit(rows)
    except sa.exc.SQLAlchemyError:
        store.commit(rows)


@pytest.mark.parametrize("first", ["transaction", "session", "direct"])
@pytest.mark.parametrize("second", ["transaction", "direct"])
def test_a_live_leader_stays_and_a_deposed_one_writes_nothing(store, clock, kit, first, second):
    old, new = store(first), store(second)
    assert old.try_to_lead()
    old.set_published_address("http://old", "")
    for n in range(1, 8):
        write(old, n, b"old")
        clock.now += 1
        assert not new.try_to_lead()
    clock.now += postgres.FROZEN_S + 1
    kit.eventually(new.try_to_lead)
    with pytest.raises(LeadLostError):
        write(old, 8, b"old")
    write(new, 8, b"new")
    assert [row.event for row in new.rows()] == [b"old"] * 7 + [b"new"]
    new.close()
    kit.eventually(store(first).try_to_lead, "a takeover without a timeout")


def test_one_of_many_simultaneous_candidates_wins(store):
    stores = [store(route) for route in ("transaction", "transaction", "session", "direct") * 2]
    with ThreadPoolExecutor(len(stores)) as pool:
        assert sum(pool.map(postgres.PostgresStore.try_to_lead, stores)) == 1


def test_a_leader_frozen_inside_a_transaction_is_replaced(store, clock):
    old, new = store("transaction"), store("transaction")
    assert old.try_to_lead()
    assert not new.try_to_lead()
    clock.now += postgres.REPLAY_S + 1
    with pytest.raises(sa.exc.SQLAlchemyError), old._writing():
        assert new.try_to_lead()
    with pytest.raises(LeadLostError):
        old.do_periodic_work()


def test_a_reused_pid_is_not_terminated_and_lost_commits_end_the_term(store, urls, clock):
    leader, standby = store("direct"), store("direct")
    assert leader.try_to_lead()
    leader.do_periodic_work()
    with psycopg.connect(urls["direct"], autocommit=True) as other:
        changes = "jsonb_build_object('pid', pg_backend_pid(), 'beat', 0)"
        other.execute(f"UPDATE meta SET value = value::jsonb || {changes} WHERE key = 'leader'")
        for _ in range(2):
            clock.now += postgres.REPLAY_S + 1
            assert not standby.try_to_lead()
        assert other.execute("SELECT 1").fetchone() == (1,)
    with pytest.raises(LeadLostError, match="lost recent commits"):
        leader.do_periodic_work()


def test_an_ignored_search_path_is_refused(server):
    pooler = server.pgbouncer("transaction", "ignore_startup_parameters = options, search_path")
    with pooler as url, pytest.raises(JournalError, match="ignores search_path"):
        postgres.PostgresStore(f"{url}/postgres?options=-csearch_path%3Dother").try_to_lead()


def test_a_standby_takes_over_the_jobs_of_a_killed_coordinator(serve, urls, kit, tmp_path):
    leader = serve(journal=urls["transaction"])
    standby = serve(journal=urls["transaction"], token_of=leader, wait=False)
    kit.eventually(lambda: leader.address in standby.log())
    job = leader.submit(kit.spec(), tmp_path / "toy-0001")
    assert "leadership acquired" not in standby.log()
    leader.kill()
    standby.address = kit.eventually(standby._address)
    assert standby.get(f"/api/jobs/{job}")["state"] == "PENDING"
