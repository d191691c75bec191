"""Trainer, Lightning and Accelerate resume bit for bit with zrun's integrations, and stop at a common step."""

import functools
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

pytestmark = pytest.mark.long
SCRIPTS = Path(__file__).resolve().parent / "scripts"
RUNS = {
    "transformers": f"{SCRIPTS / 'exact_hf.py'} out max_steps=40",
    "lightning": f"{SCRIPTS / 'exact_pl.py'} out 40",
    "accelerate": f"{SCRIPTS / 'exact_accel.py'} out 40",
}
OWN_CHECKPOINTS = "disable_hooks: [trainer-engine, lightning-engine]\n"
"""Resume from the framework's checkpoint, and not from zrun's newer state."""
KILLED = "1:29"
"""Rank and step: in the second epoch, after the save of step 25."""


def environment(*, ours: bool, dies: str = "-1:0", pause_s: float = 0.02) -> dict[str, str]:
    return {"OURS": str(int(ours)), "HF_HUB_OFFLINE": "1", "DIES": dies, "PAUSE_S": str(pause_s)}


def stop_at(job: Any, step: int) -> int:
    """Ask for a stop after `step`; the step at which it came."""
    launch = job.start()
    job.wait_for_step(step)
    assert job.zrun("stop", "toy").returncode == 0
    assert launch.wait(100) == 103, job.story()
    came: int = job.verdict["attempts"][0]["last_step"]
    assert step <= came < 40, job.story()
    assert job.verdict["checkpoints"][-1]["step"] == came, job.story()
    job.hurry()
    return came


def losses(job: Any, ranks: int) -> list[dict[int, str]]:
    """Of each rank, the last one that was written for a step."""
    told: list[dict[int, str]] = []
    for rank in range(ranks):
        lines = (job.folder / "out" / f"losses-{rank}").read_text().splitlines()
        told.append({int(step): loss for step, loss in (line.split() for line in lines)})
    return told


def finished(job: Any, attempts: int) -> Any:
    assert job.run(timeout=250) == 0, job.story()
    assert len(job.verdict["attempts"]) == attempts, job.story()
    return job


@pytest.fixture(scope="module")
def undisturbed(make_job_once: Callable[..., Any]) -> Callable[..., Any]:
    """`undisturbed(run)`: the finished job of a command, which the tests of this file share."""

    @functools.cache
    def job_of(run: str, *, ours: bool = True, nproc: int = 2) -> Any:
        variables = environment(ours=ours, pause_s=0)
        return finished(make_job_once(run, nproc=nproc, extra=OWN_CHECKPOINTS, env=variables), attempts=1)

    return job_of


@pytest.fixture
def killed(make_job: Callable[..., Any]) -> Callable[..., Any]:
    def job_of(run: str, *, ours: bool = True, nproc: int = 2) -> Any:
        variables = environment(ours=ours, dies=KILLED)
        return finished(make_job(run, nproc=nproc, extra=OWN_CHECKPOINTS, env=variables), attempts=2)

    return job_of


def check_resumed_from_step_25(job: Any, calm: Any) -> None:
    assert losses(job, 2) == losses(calm, 2), job.story()
    assert job.weights() == calm.weights()
    assert job.verdict["attempts"][-1]["resumed_from"]["step"] == 25, job.story()
    assert job.verdict["incidents"][0]["steps_lost"] == 3, job.story()


@pytest.mark.parametrize("framework", ["lightning", "accelerate"])
def test_with_the_callback_a_killed_run_ends_bit_for_bit_like_an_undisturbed_one(undisturbed, killed, framework):
    check_resumed_from_step_25(killed(RUNS[framework]), undisturbed(RUNS[framework]))


def test_trainer_skips_a_damaged_checkpoint_with_its_reason_deletes_nothing_and_survives_a_kill(make_job, undisturbed):
    variables = environment(ours=True, dies=KILLED, pause_s=0.5)
    job = make_job(RUNS["transformers"], extra=OWN_CHECKPOINTS, env=variables)
    assert stop_at(job, 6) < 25
    out = job.folder / "out"
    newest = max(out.glob("checkpoint-*"), key=lambda folder: int(folder.name.rpartition("-")[2]))
    weights = newest / "model.safetensors"
    content = bytearray(weights.read_bytes())
    content[-5] ^= 1
    weights.write_bytes(content)
    assert job.zrun("resume", "toy", timeout=200).returncode == 0, job.story()
    told = "".join(line["msg"] for line in job.log_lines(2, 0))
    assert f"{newest.name} was skipped" in told, job.story()
    assert "digest mismatch" in told
    before = int(newest.name.rpartition("-")[2]) - 1
    assert job.verdict["attempts"][1]["resumed_from"]["step"] == before // 5 * 5, job.story()
    (skipped,) = job.verdict["attempts"][1]["skipped"]
    assert skipped["path"] == str(newest)
    assert list(out.glob(f"unusable-{newest.name}.*"))

    assert len(job.verdict["attempts"]) == 3, job.story()
    check_resumed_from_step_25(job, undisturbed(RUNS["transformers"]))


@pytest.mark.parametrize("framework", RUNS)
def test_without_the_callback_a_resumed_run_differs(undisturbed, killed, framework):
    calm = undisturbed(RUNS[framework], ours=False)
    job = killed(RUNS[framework], ours=False)
    assert losses(job, 2) != losses(calm, 2)
    assert job.weights() != calm.weights()


@pytest.mark.parametrize(
    "run",
    [
        f"{RUNS['transformers']} ddp_find_unused_parameters=False dataloader_num_workers=2 gradient_accumulation_steps=2",
        f"{RUNS['lightning']} 2",
        RUNS["accelerate"],
    ],
    ids=list(RUNS),
)
def test_resume_is_exact_with_loader_workers_and_on_three_ranks_where_ddp_rebuilds_buckets(undisturbed, killed, run):
    calm = undisturbed(run, nproc=3)
    job = killed(run, nproc=3)
    assert losses(job, 3) == losses(calm, 3), job.story()
    assert job.weights() == calm.weights()


@pytest.mark.parametrize("framework", RUNS)
def test_a_stop_comes_at_one_step_of_all_ranks_and_the_run_resumes_from_there(make_job, undisturbed, framework):
    calm = undisturbed(RUNS[framework])
    job = make_job(RUNS[framework], env=environment(ours=True, pause_s=0.5))
    stopped = stop_at(job, 11)
    assert "weights sha256" not in "".join(line["msg"] for line in job.log_lines(1, 0)), job.story()
    assert job.zrun("resume", "toy", timeout=200).returncode == 0, job.story()
    assert job.verdict["attempts"][1]["resumed_from"]["step"] == stopped, job.story()
    assert losses(job, 2) == losses(calm, 2), job.story()
    assert job.weights() == calm.weights()
