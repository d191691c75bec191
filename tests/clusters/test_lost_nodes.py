"""In a real Slurm with the default KillWait and zrun's default settings, the survivors write their snapshot."""

import json
import re
import shlex
import shutil
import subprocess
from pathlib import Path

import pytest
from tests.clusters.slurm import Slurm, free_ports
from tests.e2e.conftest import ZRUN

from zrun.formats.checkpoint.directory import newest_complete, scan
from zrun.formats.checkpoint.drafts import is_written_snapshot

pytestmark = pytest.mark.long

GATED = Path(__file__).with_name("gated.py")
WITHIN_S = 240


@pytest.fixture
def slurm(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.chdir(tmp_path)
    cluster = Slurm(tmp_path / "slurm", kill_wait_s=30)
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.stop()
        for run in tmp_path.glob("runs/*/"):
            for path in Path("/dev/shm").glob(f"zrun-{run.name}-*"):
                shutil.rmtree(path)


def status(slurm):
    answer = subprocess.run([*ZRUN, "status", "--json"], env=slurm.env, capture_output=True, check=False)
    return json.loads(answer.stdout or "{}")


def wait_for_snapshots(slurm):
    """Return the run directory after 10 s of training, in which a snapshot has been mirrored."""

    def run_with_steps():
        logs = Path.cwd().glob("runs/*/logs/attempt-1/rank-0.jsonl")
        return next((log.parents[2] for log in logs if re.search(r"step 20\b", log.read_text())), None)

    return slurm.until("step 20", run_with_steps, WITHIN_S)


def written_step(run):
    checkpoints = [checkpoint for checkpoint in scan(run / "checkpoints") if checkpoint.state == "complete"]
    return next((checkpoint.step for checkpoint in checkpoints if is_written_snapshot(checkpoint.manifest)), None)


def finish(slurm, run):
    """Return the step from which the job has resumed."""
    (run / "hurry").touch()
    slurm.until("the success", lambda: "SUCCEEDED" in (run / "verdict.json").read_text(), WITHIN_S)
    return json.loads((run / "verdict.json").read_text())["attempts"][-1]["resumed_from"]["step"]


def test_the_survivors_write_while_the_job_waits_for_a_node(slurm):
    Path("job.yaml").write_text(f"name: three\nrun: {GATED}\nnodes: 3\nnproc_per_node: 1\n")
    slurm.command(*ZRUN, "launch", "--on", "slurm", "--detach", "job.yaml")
    run = wait_for_snapshots(slurm)
    slurm.lose_node("n2")

    step = slurm.until("the written snapshot", lambda: written_step(run), WITHIN_S)
    slurm.until("its report", lambda: f"step-{step:06d}" in json.dumps(status(slurm)), WITHIN_S)
    assert status(slurm)["state"] == "RECOVERING"


def test_a_survivor_writes_within_kill_wait_when_slurm_ends_the_job_with_its_first_node(slurm):
    """The user's own batch script has no --no-kill, and KillWait is shorter than a lease."""
    (port,) = free_ports(1)
    command = f"{shlex.join(ZRUN)} --nnodes 2 --node-rank $SLURM_NODEID --master-port {port} {GATED}"
    script = f"#!/bin/sh\nsrun sh -c {shlex.quote(f'exec {command}')}\n"
    slurm.command("sbatch", "--nodes=2", "--ntasks-per-node=1", "--export=ALL,PYTHONUNBUFFERED=1", text=script)
    run = wait_for_snapshots(slurm)
    slurm.lose_node("n1")
    slurm.command("scontrol", "update", "NodeName=n1", "State=DOWN", "Reason=test")

    step = slurm.until("the written snapshot", lambda: written_step(run), 60)
    assert finish(slurm, run) == step


@pytest.mark.parametrize("nodes", [1, 2])
def test_ranks_that_train_on_without_the_first_node_keep_their_work_at_the_requeue(slurm, nodes):
    """The first node has only the coordinator, as when it is the spare."""
    job = f"name: spared\nrun: {GATED}\nnodes: {nodes}\nnproc_per_node: 1\nplacement: {{spares: 1, exclude: [n1]}}\n"
    Path("job.yaml").write_text(job)
    script = f"#!/bin/sh\nexec {shlex.join(ZRUN)} launch --on slurm job.yaml\n"
    number = slurm.command("sbatch", "--parsable", f"--nodes={nodes + 1}", "--no-kill", "--requeue", text=script)
    run = wait_for_snapshots(slurm)
    assert slurm.command("squeue", "-h", "-j", number, "-o", "%B") == "n1"
    slurm.lose_node("n1")

    slurm.until("the requeue", lambda: "Restarts=1" in slurm.command("scontrol", "show", "job", number), WITHIN_S)
    step = newest_complete(run / "checkpoints")
    assert step > 20
    slurm.start_node("n1")
    assert finish(slurm, run) == step


def test_the_snapshot_survives_the_loss_of_a_host_with_two_of_three_nodes(slurm):
    """In a plain ring, the first node's mirror would be lost with it."""
    (port,) = free_ports(1)
    command = f"{shlex.join(ZRUN)} --nnodes 3 --node-rank $SLURM_PROCID --master-port {port} {GATED}"
    script = f"#!/bin/sh\nsrun sh -c {shlex.quote(f'exec {command}')}\n"
    slurm.command("sbatch", "--nodes=2", "--ntasks=3", "--no-requeue", "--export=ALL,PYTHONUNBUFFERED=1", text=script)
    run = wait_for_snapshots(slurm)
    slurm.until("the mirrors", lambda: status(slurm)["resume_point"]["after_node_loss"]["tier"] == "memory", WITHIN_S)
    holds_mirrors = {node["node"]: node["mirrored"] > 0 for node in status(slurm)["nodes"]}
    assert holds_mirrors == {"0-n1": False, "1-n1": True, "2-n2": True}

    slurm.lose_node("n1")
    slurm.command("scontrol", "update", "NodeName=n1", "State=DOWN", "Reason=test")
    slurm.until("the written snapshot", lambda: written_step(run), 60)
