"""Machines that are cut off, lose power, freeze and come back: the job goes on, and never twice at once."""

import signal
from collections.abc import Callable
from typing import Any

import pytest
from tests.e2e.conftest import until
from tests.e2e.hosts.conftest import Hosts
from tests.e2e.two_agents.conftest import APART, LONG_S, ClusterJob, alive
from tests.support.e2e.placements import on, placements, toy

from zrun.formats.checkpoint.directory import CONTROL, scan

FAILED, STOPPED = 100, 103

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(1200)]


def trains(job: ClusterJob, attempt: int) -> dict[str, Any]:
    """Wait until this attempt has made a step on every rank."""

    def stepped() -> bool:  # an attempt that is slow to start is RUNNING before its first step
        return any(line["msg"].startswith("step ") for line in job.log_lines(attempt, 0))

    def look() -> dict[str, Any] | None:
        status = job.status()
        assert status.get("attempt", 0) <= attempt, "there was an unexpected restart"
        assert job.launches[-1].poll() is None, "the job ended"
        return status if (status.get("attempt"), status.get("state")) == (attempt, "RUNNING") and stepped() else None

    found: dict[str, Any] = job.until(f"attempt {attempt} to train", look, LONG_S)
    return found


def state_of(job: ClusterJob, node: str) -> Any:
    return next((one["state"] for one in job.status().get("nodes", []) if one["node"] == node), None)


def test_a_host_that_is_cut_off_ends_its_ranks_and_a_spare_replaces_it(make_hosts: Callable[..., Hosts]) -> None:
    hosts = make_hosts("a", "b", "c")
    hosts.all_here()
    job = hosts.job(APART, extra="placement: {spares: 1, hosts: [a, b, c]}")
    job.start()
    job.wait_until_apart(2)
    first = job.status()["attempts"][0]["nodes"]
    (spare,) = {"a", "b", "c"} - set(first)
    assert state_of(job, spare) == "spare"
    gone = on(job, first[1])
    hosts.unplug(first[1])
    until("its ranks ended by its own agent", lambda: not alive(gone), LONG_S)
    assert job.finish() == 0, job.story()
    assert placements(job) == [first, [first[0], spare]]
    assert (job.incident["class"], job.incident["node"]) == ("node", first[1])
    (cut,) = hosts.events(first[1], "node partitioned")
    assert "the coordinator has not answered" in cut["why"]


@pytest.mark.long
def test_without_a_spare_the_world_shrinks_and_grows_back_at_a_checkpoint(make_hosts: Callable[..., Hosts]) -> None:
    hosts = make_hosts("a", "b")
    hosts.all_here()
    job = hosts.job(toy(100_000, 0.02), nodes="1:2")
    job.start()
    job.wait_for_step(15)
    hosts.cut_power("b")
    alone = trains(job, 2)
    assert alone["attempts"][1]["nodes"] == ["a"]
    hosts.power_on("b")
    job.wait_for_step(trains(job, 3)["step"] + 5, attempt=3)
    assert job.zrun("stop").returncode == 0
    assert job.finish() == STOPPED, job.story()
    assert placements(job) == [["a", "b"], ["a"], ["a", "b"]]
    grown = job.verdict["attempts"][2]
    assert grown["began_because"] == "b available: growing from 1 to 2 nodes"
    assert len(job.verdict["incidents"]) == 1, "growing is no fault"
    assert job.verdict["restarts"]["left"]["crash"] == 5
    batches = batches_of(job)
    assert [number for number, _ in batches] == list(range(1, len(batches) + 1)), "every step is there"
    assert len({name for _, name in batches}) == len(batches), "no batch came twice"


def batches_of(job: ClusterJob) -> list[tuple[int, str]]:
    """(step, batch) as rank 0 printed them; of a step that was done again the newest."""
    found: dict[int, str] = {}
    for attempt in range(1, len(job.verdict["attempts"]) + 1):
        for line in job.log_lines(attempt, 0):
            if line["msg"].startswith("step "):
                found[int(line["msg"].split()[1])] = line["msg"].split()[3]
    return sorted(found.items())


@pytest.mark.long
def test_the_host_of_the_store_loses_its_power_and_the_next_attempt_has_its_store_elsewhere(
    make_hosts: Callable[..., Hosts],
) -> None:
    hosts = make_hosts("a", "b", "c")
    job = hosts.job(APART, extra="placement: {spares: 1}")
    job.start()
    job.wait_until_apart(2)
    first, other = job.status()["attempts"][0]["nodes"]
    hosts.cut_power(first)
    assert job.finish() == 0, job.story()
    assert len(placements(job)) == 2
    assert other in placements(job)[1]
    assert first not in placements(job)[1]


@pytest.mark.long
def test_a_frozen_host_is_fenced_when_it_wakes_and_writes_nothing_that_counts(make_hosts: Callable[..., Hosts]) -> None:
    hosts = make_hosts("a", "b", "c")
    job = hosts.job(toy(100_000), extra="placement: {spares: 1}")
    job.start()
    job.wait_for_step(15)
    first = job.status()["attempts"][0]["nodes"]
    frozen = on(job, first[0])
    hosts.signal_all(first[0], signal.SIGSTOP)
    trains(job, 2)
    assert alive(frozen) == frozen, "they only stand still"
    hosts.signal_all(first[0], signal.SIGCONT)
    until("its old ranks ended", lambda: not alive(frozen), LONG_S)
    until("its agent is idle again", lambda: state_of(job, first[0]) in {"ok", "spare"}, LONG_S)
    assert job.zrun("stop").returncode == 0
    assert job.finish() == STOPPED, job.story()
    assert len(placements(job)) == 2
    claims = sorted(path.name for path in (job.run_dir / "checkpoints" / CONTROL).glob("claim-*"))
    assert claims == ["claim-1", "claim-2"]
    newest = next(found for found in scan(job.run_dir / "checkpoints") if not found.reason)
    assert newest.manifest is not None
    assert newest.manifest.attempt == 2


@pytest.mark.long
def test_a_network_partition_leaves_one_half_training(make_hosts: Callable[..., Hosts]) -> None:
    hosts = make_hosts("a", "b", "c", "d")
    hosts.all_here()
    job = hosts.job(APART, nodes="2:4")
    job.start()
    job.wait_until_apart(4)
    near, far = [pid for node in "ab" for pid in on(job, node)], [pid for node in "cd" for pid in on(job, node)]
    hosts.move("cd", "far")
    until("the far half ended its ranks", lambda: not alive(far), LONG_S)
    until("the near half was told to begin anew", lambda: not alive(near), LONG_S)
    assert job.finish() == 0, job.story()
    assert placements(job) == [["a", "b", "c", "d"], ["a", "b"]]


@pytest.mark.long
def test_hosts_that_only_lose_the_coordinator_keep_training_and_keep_their_node_ranks(
    make_hosts: Callable[..., Hosts],
) -> None:
    hosts = make_hosts("a", "b", "c")
    job = hosts.job(toy(100_000, 0.05), extra="placement: {spares: 1}")
    job.start()
    job.wait_for_step(5)
    first = job.status()["attempts"][0]["nodes"]
    ranks = [pid for node in first for pid in on(job, node)]
    hosts.move(first, "far")
    until(
        "both to know it", lambda: all(hosts.events(node, "continuing without coordinator") for node in first), LONG_S
    )
    until("the coordinator to wait for them", lambda: "waiting for its agent" in job.status()["reason"], LONG_S)
    assert alive(ranks) == ranks
    hosts.move(first, "near")
    until("them to be heard again", lambda: " reconnected" in job.status()["reason"], LONG_S)
    assert job.zrun("stop").returncode == 0
    assert job.finish() == STOPPED, job.story()
    assert placements(job) == [first], "though a spare was there"


@pytest.mark.long
def test_a_host_whose_packets_to_the_coordinator_are_dropped_ends_its_ranks(make_hosts: Callable[..., Hosts]) -> None:
    hosts = make_hosts("a", "b")
    hosts.all_here()
    job = hosts.job(APART, nodes="1:2")
    job.start()
    job.wait_until_apart(2)
    gone = on(job, "b")
    hosts.drop("b", f"tcp dport {hosts.port}")
    until("its ranks ended", lambda: not alive(gone), LONG_S)
    (cut,) = hosts.events("b", "node partitioned")
    assert "but node a can reach it" in cut["why"]
    assert job.finish() == 0, job.story()
    assert placements(job) == [["a", "b"], ["a"]]


@pytest.mark.long
def test_ranks_that_keep_stepping_outlast_a_lost_control_connection_without_udp(
    make_hosts: Callable[..., Hosts],
) -> None:
    hosts = make_hosts("a", "b")
    hosts.all_here()
    hosts.drop("b", "meta l4proto udp")
    job = hosts.job(toy(100_000, 0.05), nodes="1:2")
    job.start()
    job.wait_for_step(5)
    ranks = on(job, "b")
    hosts.drop("b", f"tcp dport {hosts.port}")
    job.until("its lease to be extended", lambda: "may still be training" in job.status()["reason"], LONG_S)
    logged = len(job.log_lines(1, 0))
    job.until("two more leases of steps", lambda: len(job.log_lines(1, 0)) > logged + 120, LONG_S)
    assert (alive(ranks), job.status()["attempt"]) == (ranks, 1), job.story()
    hosts.unplug("b")
    trains(job, 2)
    assert not alive(ranks)
    assert job.zrun("stop").returncode == 0
    assert job.finish() == STOPPED, job.story()


@pytest.mark.long
def test_hosts_that_a_firewall_keeps_apart_are_named_before_a_rank_waits(make_hosts: Callable[..., Hosts]) -> None:
    hosts = make_hosts("a", "b")
    hosts.all_here()
    for one, other in (("a", "b"), ("b", "a")):
        hosts.drop(one, f"ip daddr {hosts.addresses[other]} meta l4proto tcp")
    job = hosts.job(toy(20))
    job.start()
    assert job.finish() == FAILED, job.story()
    assert "no connection to node" in job.verdict["reason"]
    assert "firewall" in job.verdict["reason"]
