"""Jobs that an agent reports but the coordinator's journal does not contain."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.simulation.shared import SimulatedCluster
from tests.support.coordinator.site import Site, site

from zrun.coordinator.cluster.orphans import MAX_ORDERS_PER_NODE
from zrun.spec.job import JobSpec, spec_to_dict
from zrun.wire.report import Doing, JobReport

__all__ = ["site"]  # a fixture


@pytest.fixture
def sim(tmp_path: Path) -> Iterator[SimulatedCluster]:
    with SimulatedCluster(tmp_path, 1) as sim:
        yield sim


def test_an_orphan_is_stopped_after_a_save_and_no_job_starts_beside_it(sim: SimulatedCluster) -> None:
    lost = sim.submit("lost")
    sim.passes(3.0)
    node = sim.nodes["n1"]
    sim.journal.entries.clear()
    sim.coordinator_begins()
    node.obeys = False
    node.turn()
    sim.commit()
    new = sim.submit("new")
    sim.passes(3.0)
    ending = sim.cluster.order_book.nodes["n1"].jobs[lost.id].ending
    assert ending is not None
    assert (ending.how, ending.within_s) == ("save", 120.0)
    assert "lost-0001 is still running there" in new.state.reason
    node.obeys = True
    sim.passes(5.0)
    assert sim.on(new) == ["n1"]
    assert set(node.jobs) == {new.id}
    assert node.jobs[new.id].doing is Doing.RUNNING


def test_an_agent_reporting_unlimited_orphans_does_not_exhaust_memory(sim: SimulatedCluster) -> None:
    node = sim.nodes["n1"]
    for turn in range(3):
        node.obeys = False
        node.jobs = {f"j{turn}-{number:04x}": JobReport(Doing.RUNNING, 1, 1) for number in range(MAX_ORDERS_PER_NODE)}
        node.turn()
    assert len(sim.cluster.order_book.nodes["n1"].jobs) == MAX_ORDERS_PER_NODE


def test_a_job_that_cannot_be_journaled_is_not_accepted(site: Site, tmp_path: Path) -> None:
    """A restart would forget it, and end what it runs."""
    wanted = {"spec": spec_to_dict(JobSpec(name="new", run=["x.py"])), "run_dir": str(tmp_path / "new-0001")}
    site.cluster.set_journal_error("database or disk is full")
    refused = site.client.post("/api/jobs", json=wanted, headers=site.bearer)
    assert (refused.status_code, "disk is full" in refused.text) == (409, True)
    assert not (tmp_path / "new-0001").exists()
    site.cluster.set_journal_error(None)
    assert site.client.post("/api/jobs", json=wanted, headers=site.bearer).status_code == 201
