"""A damaged row of a real journal costs only the job that it belongs to."""

import json
import sqlite3
from contextlib import closing

import pytest
from tests.simulation.loggers import make_log
from tests.simulation.shared import SimulatedCluster

from zrun.cli.main import main
from zrun.client import registry
from zrun.coordinator.cluster.cluster import Cluster
from zrun.coordinator.jobs.clock import MachineClock, SilenceClock
from zrun.coordinator.jobs.saved_state import schema_hash
from zrun.coordinator.journal.log import Journal, JournalError, Listener
from zrun.coordinator.recovery import rebuild
from zrun.decisions.events import CoordinatorStarted, NodeStruck

FIRST, LAST = (f"n = (SELECT {end}(n) FROM events WHERE job = 'bad-0001')" for end in ("min", "max"))


def execute(path, statement):
    with closing(sqlite3.connect(path)) as connection, connection:
        assert connection.execute(statement).rowcount == 1


@pytest.fixture
def sim(tmp_path):
    with SimulatedCluster(tmp_path, 2) as made:
        made.submit("bad")
        made.submit("good")
        made.passes(3.0)
        made.cluster.emit(None, NodeStruck("n1", "a fault"))
        yield made


def restart(sim, statement=None, **options):
    path = sim.folder / "journal.db"
    with closing(Journal(path)) as journal:
        journal.start(Listener(lambda _: None, lambda _: None))
        for entry in sim.journal.entries:
            journal.append(entry.job, entry.at, entry.event)
    if statement:
        execute(path, statement)
    with closing(Journal(path)) as journal:
        cluster = Cluster(journal, sim.file_writer, MachineClock(), SilenceClock(), make_log(), **options)
        rebuild(cluster, journal)
    return cluster


@pytest.mark.parametrize("row", [FIRST, LAST])
@pytest.mark.parametrize(
    "damage", ["event = x'c1'", "event = substr(event, 1, 9)", "event = 'text'", "wall = 'x'", "at = 'x'"]
)
def test_the_other_job_is_rebuilt_unchanged(sim, row, damage):
    cluster = restart(sim, f"UPDATE events SET {damage} WHERE {row}")
    assert list(cluster.jobs) == list(cluster.unfinished_jobs) == ["good-0001"]
    assert cluster.jobs["good-0001"].state == sim.cluster.jobs["good-0001"].state


@pytest.mark.parametrize(
    "statement",
    [
        "INSERT INTO snapshots VALUES ('bad-0001', 9, '{}', x'c1')",
        "UPDATE events SET event = x'c1' WHERE n = 1",
        "UPDATE events SET event = substr(event, 1, 20) WHERE n = (SELECT max(n) FROM events)",
    ],
)
def test_damage_that_no_job_depends_on_costs_nothing(sim, statement):
    cluster = restart(sim, statement.format(schema_hash()))
    assert [job.state for job in cluster.jobs.values()] == [job.state for job in sim.cluster.jobs.values()]


def test_a_newer_release_is_not_taken_for_damage(sim):
    sim.journal.append(None, 9.0, CoordinatorStarted("99.0.0"))
    with pytest.raises(JournalError, match="newer zrun"):
        restart(sim)


def test_an_embedded_coordinator_does_not_forget_its_job(sim):
    with pytest.raises(JournalError, match="is damaged"):
        restart(sim, f"UPDATE events SET event = x'c1' WHERE {LAST}", counted=False)


@pytest.mark.long
def test_the_job_is_saved_and_stopped_and_says_why(serve, agent, kit, tmp_path, capsys):
    served = serve()
    node = agent(served, node="n1")
    node.report()
    bad = served.submit(kit.spec("bad"), tmp_path / "bad-0001")
    node.order(bad, lambda order: order.run is not None)
    good = served.submit(kit.spec("good"), tmp_path / "good-0001")
    served.kill()
    execute(served.home / "journal.db", f"UPDATE events SET event = x'c1' WHERE {LAST}")
    served.start(served.port)
    assert served.get(f"/api/jobs/{good}")["job"] == good
    configs, node = node.configs, agent(served, node="n1")
    node.configs.update(configs)
    node.report(bad, doing=kit.Doing.RUNNING, attempt=1, seen=1)
    assert node.order(bad, lambda order: order.ending is not None).ending.how == "save"
    kit.eventually(lambda: "job isolated" in (tmp_path / bad / "events.jsonl").read_text())
    registry.register(bad, "bad", tmp_path / bad)
    main(["status", bad, "--json"])
    status = json.loads(capsys.readouterr().out)
    assert status["state"] == "FAILED"
    assert status["reason"].endswith(f"checkpoint.resume={tmp_path / bad}/checkpoints")
