"""Lease renewal for stalled agents, undelivered final reports, and the wait for saves after SIGTERM."""

import asyncio

import pytest
from tests.coordinator.conftest import rows
from tests.support.coordinator.site import site
from tests.support.coordinator.world import World

from zrun.coordinator import final_saves
from zrun.coordinator.api.nodes import renew_lease
from zrun.coordinator.nodes.final_reports import recover_at_startup, recover_for_new_agent
from zrun.coordinator.server.tokens import Keys
from zrun.core.run_dir import RunFolder
from zrun.decisions.events import Command, NodeSilent
from zrun.wire.final_report import write_final_report
from zrun.wire.report import Doing, JobReport

__all__ = ["site"]  # a fixture


@pytest.fixture
def world(tmp_path):
    world = World(tmp_path)
    world.say()
    world.say(rows=rows(5), resumed_step=0)
    yield world
    world.file_writer.close()


def test_a_lease_can_be_renewed_until_it_has_expired(world):
    assert not renew_lease(world.cluster, world.job.id, "n1", "another boot")
    for _ in range(30):
        assert renew_lease(world.cluster, world.job.id, "n1", "b1")
        assert world.pass_time(1.0) == []
    assert NodeSilent("n1", "b1") in world.pass_time(2.5)
    assert not renew_lease(world.cluster, world.job.id, "n1", "b1")


def test_a_node_can_renew_only_its_own_lease(site):
    keys = Keys(site.bearer["Authorization"].removeprefix("Bearer "))
    for token, status in (
        (keys.sign_node_credential("zrun-node-a"), 409),
        (keys.sign_node_credential("zrun-node-b"), 403),
        ("zrun-node-a.0", 401),
    ):
        response = site.client.post("/api/agents?job=j&node=a&boot=b", headers={"Authorization": f"Bearer {token}"})
        assert response.status_code == status


def store(world, boot):
    folder = RunFolder(world.folder)
    folder.node_attempt("n1", 1).mkdir(parents=True)
    write_final_report(folder, "n1", boot, JobReport(Doing.FINISHED, 1, 1, rows=rows(9)))
    return next(folder.node_attempt("n1", 1).iterdir())


def test_a_new_agent_does_not_rerun_what_its_predecessor_finished(world):
    store(world, "b1")
    asyncio.run(recover_for_new_agent(world.cluster, "n1", "b2"))
    world.link = world.connect("b2")
    world.say()
    assert (world.job.state.state, world.job.state.attempt, world.job.state.incidents) == ("SUCCEEDED", 1, [])


@pytest.mark.parametrize(("boot", "length", "finished"), [("b1", None, True), ("b0", None, False), ("b1", 20, False)])
def test_only_an_intact_report_of_the_attempts_own_agent_counts(world, boot, length, finished):
    path = store(world, boot)
    path.write_bytes(path.read_bytes()[:length])
    assert recover_at_startup(world.cluster) is finished


@pytest.mark.parametrize("stopping", [True, False])
def test_after_sigterm_the_coordinator_waits_only_for_stopping_jobs(world, monkeypatch, stopping):
    monkeypatch.setattr(final_saves, "_FINAL_SAVE_POLL_S", 0)

    async def run():
        waiting = asyncio.create_task(final_saves.wait_for_final_saves(world.cluster))
        for second in range(10):
            await asyncio.sleep(0)
            world.pass_time(1.0, report={"rows": rows(6 + second)})
            if stopping and second == 1:
                world.cluster.emit(world.job.id, Command("preempt"))
        assert waiting.done() is not stopping
        world.say(doing=Doing.IDLE, stopped_at=16)
        await asyncio.wait_for(waiting, 30)

    asyncio.run(run())
