"""State that is lost with a node comes from another node's memory: the end is bit for bit the undisturbed one."""

from collections.abc import Callable
from typing import Any

import pytest
from tests.e2e.conftest import SCRIPTS
from tests.e2e.two_agents.conftest import Cluster, ClusterJob

from zrun.core.ipc.snapshots import list_snapshot_files, read_sealed

pytestmark = pytest.mark.e2e
WeightsOf = Callable[..., str]


def script(strategy: str, steps: int) -> str:
    return f"{SCRIPTS / 'keeps.py'} {strategy} {steps}"


def resumed(job: ClusterJob) -> dict[str, Any]:
    found: dict[str, Any] = job.verdict["attempts"][1]["resumed_from"]
    return found


@pytest.mark.long
def test_a_nodes_only_rank_is_restored_from_that_nodes_memory(
    make_cluster: Callable[..., Cluster], weights_of: WeightsOf
) -> None:
    undisturbed = weights_of(script("ddp", 30))
    job = make_cluster("a", "b").job(f"{script('ddp', 30)} kill:1:13:forward", every=12)
    assert job.run() == 0, job.story()
    assert resumed(job) == {"tier": "memory", "step": 12}, job.story()  # the snapshot that the save was written from
    assert job.weights() == undisturbed


@pytest.mark.long
@pytest.mark.parametrize(("strategy", "lost"), [("ddp", "a"), ("fsdp", "b"), ("fsdp", "a")])
def test_a_node_that_is_lost_is_replaced_and_the_state_comes_from_the_others_memory(
    make_cluster: Callable[..., Cluster], weights_of: WeightsOf, strategy: str, lost: str
) -> None:
    """Only the mirrored snapshot proves what the lost ranks had finished, and holds their own state."""
    undisturbed = weights_of(script(strategy, 200))
    cluster = make_cluster("a", "b")
    cluster.env["KEEPS_PAUSE"] = "0.1"
    job = cluster.job(script(strategy, 200), every=10_000, memory="1 steps")
    job.start()
    # Copies are five seconds apart at least: the second one has been made by then, and the first one is mirrored.
    job.wait_for_step(100, within_s=200)
    cluster.start_agent("c")  # not before: it would be assigned
    cluster.kill(lost)
    assert job.finish(400) == 0, job.story()
    assert resumed(job)["tier"] == "peer", job.story()
    assert resumed(job)["step"] > 20
    assert job.weights() == undisturbed


@pytest.mark.long
def test_large_state_is_read_from_a_peer_on_several_threads(make_cluster, weights_of):
    run = f"{SCRIPTS / 'large_state.py'} ddp"
    cluster = make_cluster("a", "b")
    job = cluster.job(f"{run} 2 wait", every=1000, memory="1 steps", extra="watchdog: {patience: 10m}\n")
    job.start()

    def is_mirrored():
        shims = (list_snapshot_files(f"/proc/{pid}/fd") for pid in job.processes())
        return sum(any(map(read_sealed, files.get(1, {}).values())) for files in shims if 0 in files) == 2

    job.until("rank 1's snapshot on both nodes", is_mirrored, 200, every_s=0.5)
    cluster.start_agent("c")
    cluster.kill("b")
    assert job.finish(400) == 0, job.story()
    assert resumed(job)["tier"] == "peer", job.story()
    assert any("thread zrun-read_1" in line["msg"] for line in job.log_lines(2, 1))
    assert job.weights() == weights_of(run)
