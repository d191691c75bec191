"""A requested restart skips its save only on a suspicion that the nodes' current reports confirm."""

from dataclasses import replace

import pytest
from tests.simulation.shared import SimulatedCluster, rows
from tests.support.coordinator.simulated_run import Run

from zrun.core.ipc.rows import pack_rows, unpack_rows
from zrun.wire.order import End


class IdleRun(Run):
    """Its rank uses no CPU."""

    def set_row(self):
        age_s = self.sim.wall - self.stepped_unix
        row = replace(unpack_rows(rows(self.step, 0))[0], progress_age_s=age_s, cpu_cores_used=0.0, state="S")
        self.node.says[self.id] = {"rows": pack_rows([row])} if self.id in self.node.plans else {}

    def request_restart(self):
        self.node.obeys = False
        self.sim.tell(self.job, "restart")

    @property
    def ending(self):
        return self.job.state.pending_stop.how


@pytest.fixture
def run(tmp_path):
    with SimulatedCluster(tmp_path, 1) as sim:
        run = IdleRun(sim, is_watched=True).passes(20, trains=True).passes(7)
        assert run.job.state.open_incident.suspicion
        yield run


def lose_sight(run, how, *, trains):
    """Request a restart before or after 28 s in which the coordinator sees no rank."""
    if how == "request, then freeze":
        run.request_restart()
    run.freeze_coordinator(28, trains=trains)
    if how == "new coordinator":
        run.restart_coordinator()
    if how != "request, then freeze":
        run.request_restart()
    run.sim.sweep.run()


WAYS = ["freeze, then request", "request, then freeze", "new coordinator"]


@pytest.mark.parametrize("how", WAYS)
def test_ranks_that_have_gone_on_unseen_get_their_save(run, how):
    if how == "new coordinator":
        run.passes(8).sim.tell(run.job, "save")  # the next coordinator's clock continues from the last event
    lose_sight(run, how, trains=True)
    assert run.ending is End.SAVE
    assert run.passes(15, trains=True).ending is End.SAVE


@pytest.mark.parametrize("how", WAYS)
def test_ranks_that_still_hang_are_ended_without_a_save(run, how):
    lose_sight(run, how, trains=False)
    assert run.passes(12).ending is End.KILL
    assert run.job.state.incidents[-1].ended_on_request


def test_a_suspicion_that_was_confirmed_after_the_freeze_skips_the_save_at_once(run):
    run.freeze_coordinator(28, trains=False)
    run.sim.sweep.run()
    run.passes(10).request_restart()
    assert run.ending is End.KILL
