"""Pauses, signals and restarts of zrun's own processes do not cost training."""

import os
import signal

import pytest
from tests.e2e.two_agents.conftest import alive
from tests.support.e2e.gated_job import GATED, count, pause, start, train

pytestmark = [pytest.mark.e2e, pytest.mark.long]


def finish(job, nodes):
    (job.folder / "finish").touch()
    job.until("the final reports", lambda: len(list(job.run_dir.glob("node-*/*/finished.msgpack"))) == nodes)


def assert_ran_once(job):
    job.until("success", lambda: job.verdict["state"] == "SUCCEEDED", 30)
    assert (count(job, "starts"), len(job.verdict["attempts"]), job.verdict["incidents"]) == (1, 1, []), job.story()


def test_two_nodes_run_once_despite_paused_agents_and_a_restart_after_the_end(make_cluster):
    cluster = make_cluster("a", "b")
    job = start(cluster.job(GATED))
    pause(job, [cluster.agents["b"].pid], 30)
    pause(job, [agent.pid for agent in cluster.agents.values()], 5)
    cluster.coordinator.terminate()
    assert cluster.coordinator.wait(60) == 0
    train(job, 40)
    finish(job, 2)
    for node in "ab":
        cluster.kill(node)
        cluster.start_agent(node)
    cluster.start_coordinator()
    assert_ran_once(job)


def test_one_node_runs_once_despite_a_paused_agent_and_a_relaunch_after_the_end(make_job):
    job = start(make_job(GATED, nproc=1))
    pause(job, [job.pid_of("agent")], 6)
    (job.run_dir / "supervisor.json").unlink()  # otherwise the agent would start a new supervisor
    for name in ("supervisor", "coordinator"):
        os.kill(job.pid_of(name), signal.SIGKILL)
    finish(job, 1)
    os.kill(job.pid_of("agent"), signal.SIGKILL)
    assert job.run() == 0, job.story()
    assert_ran_once(job)


def test_sigterm_to_the_coordinator_and_all_agents_saves_the_last_step(make_cluster):
    cluster = make_cluster("a", "b")
    job = start(cluster.job(GATED, every=100_000))
    for process in cluster.begun:
        process.terminate()
    assert [process.wait(90) for process in cluster.begun] == [0, 0, 0], job.story()
    assert job.verdict["state"] == "PREEMPTED", job.story()
    assert max(saved["step"] for saved in job.verdict["checkpoints"]) == count(job, "steps")


def test_the_shim_of_a_paused_agent_kills_its_ranks_if_it_cannot_renew_the_lease(make_cluster):
    cluster = make_cluster("a")
    job = start(cluster.job(GATED, nodes=1, restart="fence: lease"))
    pids = list(job.workers("a").values())
    cluster.agents["a"].send_signal(signal.SIGSTOP)
    train(job, 40)
    cluster.coordinator.kill()
    job.until("the ranks to be killed", lambda: not alive(pids))
    assert "unresponsive for 3 s" in (job.run_dir / "node-a" / "keeper.log").read_text()
