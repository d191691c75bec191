"""A slow GPU is named with its slowdown, although every host runs ahead of its device."""

import json
import os
import subprocess
import sys

import pytest
from tests.null_gpu.build import NEWEST, OLD_BACKEND
from tests.null_gpu.conftest import BOTH_BACKENDS, SCRIPTS

from zrun.core.host.ports import free_port

SLOW = SCRIPTS / "slow.py"


def seen(job):
    return [json.loads((job.folder / f"seen-{rank}.json").read_text()) for rank in (0, 1)]


def stragglers(job):
    events = map(json.loads, (job.run_dir / "events.jsonl").read_text().splitlines())
    return [event for event in events if "factor" in event]


def check_named(null_gpu_job, strategy, **options):
    job = null_gpu_job(f"{SLOW} {strategy} 3 100000", **options)
    job.start()
    job.wait_for_step(1, within_s=200)
    [slow] = job.until("a straggler", lambda: job.status()["stragglers"], within_s=250, every_s=0.5)
    assert slow["who"] == "rank 1"
    assert slow["factor"] < 3.5, "waits were counted twice"
    job.zrun("stop")
    job.finish()
    assert "disabled" not in job.output()


@BOTH_BACKENDS
def test_under_ddp(null_gpu_job):
    check_named(null_gpu_job, "ddp")


@pytest.mark.long
@pytest.mark.parametrize(
    ("strategy", "torch_version"),
    [("fsdp", NEWEST), ("manual", NEWEST), ("fsdp", OLD_BACKEND)],
)
def test_under_other_strategies(null_gpu_job, strategy):
    check_named(null_gpu_job, strategy)


@pytest.mark.long
def test_a_slightly_slower_gpu_is_not_named_and_measuring_adds_no_synchronization_or_context(null_gpu_job):
    """Under FSDP the faster rank is soon a layer ahead, so that its collectives take most of each step."""
    job = null_gpu_job(f"{SLOW} fsdp 1.1 130")
    assert job.run() == 0, job.story()
    assert stragglers(job) == []
    assert all(rank["wait_share"] is not None for rank in job.verdict["nodes"][0]["ranks"])
    under_zrun = seen(job)
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2", f"--master-port={free_port()}"]
    subprocess.run([*torchrun, SLOW, "fsdp", "1", "130"], cwd=job.folder, env=job.env, check=True)
    assert under_zrun == seen(job)


@pytest.mark.long
@BOTH_BACKENDS
def test_a_timed_step_changes_no_compiled_graph_and_breaks_no_capture(null_gpu_env):
    subprocess.run([sys.executable, SCRIPTS / "sampled_step.py"], env=os.environ | null_gpu_env(), check=True)
