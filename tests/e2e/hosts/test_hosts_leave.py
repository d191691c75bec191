"""Machines that are wanted back: one step for all ranks, saved in time, and the next launch goes on from there."""

import os
import signal
from collections.abc import Callable
from itertools import pairwise

import pytest
from tests.e2e.hosts.conftest import Hosts
from tests.e2e.two_agents.conftest import LONG_S
from tests.support.e2e.placements import on, placements, toy

PREEMPTED = 105

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(1200)]


@pytest.mark.long
def test_terminating_one_rank_stops_all_hosts_at_one_saved_step(
    make_hosts: Callable[..., Hosts],
) -> None:
    hosts = make_hosts("a", "b")
    job = hosts.job(toy(2000, 0.05))
    job.start()
    job.wait_for_step(8)
    os.kill(on(job, "b")[0], signal.SIGTERM)
    assert job.finish() == PREEMPTED, job.story()
    assert "external SIGTERM received on b; all ranks stopped after step" in job.verdict["reason"]
    last = [
        [line["msg"].split()[1] for line in job.log_lines(1, rank) if line["msg"].startswith("step ")][-1]
        for rank in (0, 1)
    ]
    assert last[0] == last[1]
    assert job.verdict["checkpoints"][-1]["step"] == int(last[0])


@pytest.mark.long
def test_five_preemptions_in_a_row_end_like_an_uninterrupted_run(make_hosts: Callable[..., Hosts]) -> None:
    hosts = make_hosts("a", "b")
    job = hosts.job(toy(600, 0.02))
    done = 0
    for attempt in range(1, 6):
        job.start()
        job.wait_for_step(done + 5, attempt=attempt)
        hosts.tell("preempt", within_s=60)
        assert job.finish() == PREEMPTED, job.story()
        done = job.verdict["attempts"][-1]["last_step"]
    assert job.run() == 0, job.story()
    steps = [(attempt["first_step"], attempt["last_step"]) for attempt in job.verdict["attempts"]]
    assert len(steps) == 6
    assert all(after[0] == before[1] + 1 for before, after in pairwise(steps)), steps
    disturbed = job.weights()
    assert job.run("--fresh") == 0, job.story()
    assert job.weights() == disturbed


@pytest.mark.long
def test_a_deadline_too_short_to_save_is_kept_and_the_verdict_says_what_was_not_saved(
    make_hosts: Callable[..., Hosts],
) -> None:
    hosts = make_hosts("a", "b")
    job = hosts.job(toy(50, 30.0))  # a step takes longer than anybody has
    job.start()
    job.until("the first step", lambda: any(r["phase"] == "first_step" for r in job.ranks().values()), LONG_S)
    hosts.tell("preempt", within_s=3)
    assert job.finish() == PREEMPTED, job.story()
    assert "no final checkpoint was saved, the newest checkpoint is step 0" in job.verdict["reason"]


@pytest.mark.long
def test_when_all_hosts_are_reclaimed_the_job_is_preempted(make_hosts: Callable[..., Hosts]) -> None:
    hosts = make_hosts("a", "b")
    job = hosts.job(toy(2000, 0.05))
    job.start()
    job.wait_for_step(8)
    for agent in hosts.agents.values():
        agent.send_signal(signal.SIGTERM)
    assert job.finish() == PREEMPTED, job.story()
    assert "all nodes of the job are leaving" in job.verdict["reason"]
    assert [agent.wait(30) for agent in hosts.agents.values()] == [0, 0]
    assert job.verdict["checkpoints"][-1]["step"] == job.verdict["attempts"][0]["last_step"]


@pytest.mark.long
def test_a_host_that_leaves_and_is_back_after_a_moment_takes_part_again(make_hosts: Callable[..., Hosts]) -> None:
    hosts = make_hosts("a", "b")
    job = hosts.job(toy(150, 0.05))
    job.start()
    job.wait_for_step(8)
    hosts.agents["b"].send_signal(signal.SIGTERM)
    assert hosts.agents["b"].wait(60) == 0
    hosts.start_agent("b")
    assert job.finish() == 0, job.story()
    assert placements(job) == [["a", "b"], ["a", "b"]]
    assert [(i["class"], i["steps_lost"]) for i in job.verdict["incidents"]] == [("preemption", 0)]


@pytest.mark.long
def test_an_elastic_job_continues_without_the_host_that_left_for_good(make_hosts: Callable[..., Hosts]) -> None:
    hosts = make_hosts("a", "b")
    hosts.all_here()
    job = hosts.job(toy(100), nodes="1:2")
    job.start()
    job.wait_for_step(8)
    hosts.agents["b"].send_signal(signal.SIGTERM)
    assert job.finish() == 0, job.story()
    assert placements(job) == [["a", "b"], ["a"]]
    assert job.verdict["incidents"][0]["steps_lost"] == 0
