"""Silence between nodes: a coordinator that is down stops nobody, a node that hears nobody stops by itself."""

import os
import signal
from collections.abc import Callable

import pytest
from tests.e2e.conftest import until
from tests.e2e.two_agents.conftest import APART, Cluster, alive
from tests.support.e2e.gated_job import GATED, count, pause, start

from zrun.spec.job import Restart

UNREACHABLE = 3

pytestmark = pytest.mark.e2e


def test_with_the_default_lease_a_pause_costs_nothing_and_a_dead_agent_is_proved_dead(
    make_cluster: Callable[..., Cluster],
) -> None:
    cluster = make_cluster("a", "b")
    job = start(cluster.job(GATED, nodes="1:2", restart=f"lease: {Restart().lease_s}s"))
    assert cluster.coordinator
    pause(job, [cluster.coordinator.pid, cluster.agents["b"].pid], 5)
    assert (count(job, "starts"), job.status()["attempts"][0]["nodes"]) == (1, ["a", "b"]), job.story()
    cluster.kill("b")
    job.until("the next attempt", lambda: count(job, "starts") == 2)
    assert "agent died" in (cluster.folder / "coordinator.log").read_text()
    (job.folder / "finish").touch()
    job.wait_for_state("SUCCEEDED", within_s=60)
    assert job.incident["class"] == "node"


@pytest.mark.long
def test_training_on_two_nodes_continues_while_the_coordinator_is_down(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster("a", "b")
    job = cluster.job(APART)
    job.start("-d")
    job.wait_until_apart(2)
    pids = [pid for node in "ab" for pid in job.workers(node).values()]
    assert cluster.coordinator
    cluster.coordinator.kill()
    cluster.coordinator.wait()
    # Both have asked each other by then, for a lease and more.
    until(
        "both to know what the silence means",
        lambda: all(cluster.events(n, "continuing without coordinator") for n in "ab"),
        30,
    )
    assert sorted(alive(pids)) == sorted(pids)
    cluster.start_coordinator()
    job.wait_for_state("RUNNING", within_s=60)
    assert sorted(alive(pids)) == sorted(pids)
    assert job.status()["attempt"] == 1
    assert job.zrun("stop").returncode == 0
    job.wait_for_state("STOPPED", within_s=60)


@pytest.mark.long
def test_an_agent_that_hears_neither_coordinator_nor_peers_ends_its_workers_and_itself(
    make_cluster: Callable[..., Cluster],
) -> None:
    cluster = make_cluster("a", "b")
    job = cluster.job(f"{APART} 0:stop")
    job.start("-d")
    job.wait_until_apart(2)
    pids = list(job.workers("a").values())
    assert cluster.coordinator
    cluster.coordinator.send_signal(signal.SIGSTOP)
    cluster.kill("b")
    until("the stopped rank of node a ended", lambda: not alive(pids), 15)
    assert "nor has node b" in cluster.log("a")
    assert cluster.agents["a"].wait(60) == UNREACHABLE
    os.kill(cluster.coordinator.pid, signal.SIGCONT)
