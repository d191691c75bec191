"""Resumes of a sharded bf16 model under Trainer on the null GPU, also at another size."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from tests.e2e.conftest import make_job
from tests.e2e.two_agents.conftest import make_cluster
from tests.null_gpu.conftest import null_gpu_env, null_gpu_job, torch_version

__all__ = ["make_cluster", "make_job", "null_gpu_env", "null_gpu_job", "torch_version"]

pytestmark = [pytest.mark.long, pytest.mark.extended, pytest.mark.timeout(900)]

SCRIPT = Path(__file__).with_name("scripts") / "sharded_hf.py"


def weights(folder):
    return [(folder / f"weights-{rank}").read_text() for rank in (0, 1)]


def risks(job):
    return {risk["code"] for risk in job.verdict["resume_risks"]}


def test_fsdp1_resumes_a_bf16_model_from_its_snapshot(null_gpu_job, null_gpu_env, tmp_path):
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2", SCRIPT, "fsdp1"]
    subprocess.run(torchrun, cwd=tmp_path, env=os.environ | null_gpu_env(compute=True), check=True)

    job = null_gpu_job(f"{SCRIPT} fsdp1 --fault kill", compute=True, memory="3 steps", every=1000)
    assert job.run(timeout=300) == 0, job.story()
    assert "from memory, verified" in job.output(), job.story()
    assert (weights(job.folder), risks(job)) == (weights(tmp_path), set())


@pytest.fixture
def lose_a_node(make_cluster, null_gpu_env):
    """Starts the script on `nodes: 1:2` without snapshots, and kills the second node's agent."""

    def start(arguments):
        cluster = make_cluster()
        cluster.env |= null_gpu_env(compute=True)
        for node in "ab":
            cluster.start_agent(node)
        job = cluster.job("")
        (job.folder / "job.yaml").write_text(
            f"name: toy\nnodes: '1:2'\nnproc_per_node: 1\nrun: {SCRIPT} {arguments} --fault pause\n"
            "checkpoint: {memory_every: 'off'}\nplacement: {gather: 60s}\n"
        )
        job.start()
        job.until("the pause", (job.folder / "fault").exists, 200)
        job.until("a known save", lambda: (job.status()["resume_point"] or {}).get("step", 0) >= 8)
        cluster.kill("b")
        return cluster, job

    return start


def test_a_zero_job_without_a_state_of_zrun_waits_for_another_node(lose_a_node):
    cluster, job = lose_a_node("zero2")
    job.until("the wait", lambda: "the checkpoint of step 8 loads only on 2 ranks" in job.status()["reason"], 100)
    cluster.start_agent("c")
    assert job.finish() == 0, job.story()
    _, second = job.verdict["attempts"]
    assert (second["nodes"], second["resumed_from"]["step"]) == (["a", "c"], 8)
    assert risks(job) == set()


def test_a_zero_job_that_saves_often_shrinks_from_a_timed_checkpoint(lose_a_node):
    _, job = lose_a_node("zero3 --timed-every 0.2")
    assert job.finish() == 0, job.story()
    _, second = job.verdict["attempts"]
    assert second["nodes"] == ["a"]
    assert second["resumed_from"]["step"] > 1
