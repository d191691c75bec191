"""Jobs and agents that belong to a Kubernetes workload."""

import pytest
from tests.support.coordinator.world import World

from zrun.coordinator.api.agents import handle_frame, unregister_connection
from zrun.coordinator.cluster.workloads import DELETED_AFTER_S
from zrun.core.states import JobState
from zrun.decisions.job.membership.placement import WORKLOAD
from zrun.spec.job import Placement
from zrun.wire.frames import encode
from zrun.wire.report import NodeReport, Vitals


@pytest.fixture
def make_world(tmp_path, request):
    def make(job, agent, **spec):
        world = World(tmp_path, placement=Placement(labels={WORKLOAD: job} if job else {}), **spec)
        request.addfinalizer(world.file_writer.close)
        report = NodeReport("n1", "b1", 1, 0, {}, Vitals(), 0.0, labels={WORKLOAD: agent} if agent else {})
        handle_frame(world.cluster, world.link, encode(report))
        return world

    return make


@pytest.mark.parametrize("job", ["", "a"])
@pytest.mark.parametrize("agent", ["", "a", "b"])
def test_job_starts_only_on_agents_of_its_workload(make_world, job, agent):
    assert make_world(job, agent).job.state.attempt == (job == agent)


@pytest.mark.parametrize(("workload", "state"), [("a", JobState.PREEMPTED), ("", JobState.PENDING)])
def test_waiting_job_ends_when_its_pods_are_gone(make_world, workload, state):
    world = make_world(workload, workload, nodes_min=2, nodes_max=2)
    world.pass_time(DELETED_AFTER_S + 5)
    assert world.job.state.state == JobState.PENDING
    unregister_connection(world.cluster, world.link, "deleted")
    world.pass_time(DELETED_AFTER_S + 5)
    assert world.job.state.state == state
