"""Trainer and Lightning skip a step that raises twice. The reference is a plain loop without that step's update."""

import json
from pathlib import Path

import pytest
from tests.null_gpu.conftest import null_gpu_env, null_gpu_job, torch_version

__all__ = ["null_gpu_env", "null_gpu_job", "torch_version"]
pytestmark = pytest.mark.extended
SCRIPT = Path(__file__).with_name("scripts") / "bad_token.py"


def check_training(job, skipped, risks=()):
    from tests.integrations.scripts import bad_token

    model = bad_token.make_model()
    optimizer, scheduler = bad_token.make_optimizer(model)
    expected = {}
    for step, tokens in enumerate(bad_token.make_tokens().split(bad_token.ROWS_PER_STEP), 1):
        optimizer.zero_grad()
        if step not in skipped:
            output = model(input_ids=tokens, labels=tokens)
            expected.update(bad_token.measure(tokens, output))
            output.loss.backward()
        optimizer.step()
        scheduler.step()

    lines = (job.folder / "outputs.jsonl").read_text().splitlines()
    measured = dict(pair for line in lines for pair in json.loads(line))
    assert {row: measured.get(row) for row in expected} == pytest.approx(expected, rel=1e-3)
    assert [risk["code"] for risk in job.verdict["resume_risks"]] == list(risks)


def spoil(job, *rows):
    (job.folder / "bad_rows.json").write_text(json.dumps(rows))


@pytest.mark.system("g++")
@pytest.mark.parametrize(
    ("arguments", "cause"),
    [
        pytest.param("trainer zero3 --stream", "raised on batches 10, 12 of the stream", id="trainer-zero3"),
        pytest.param(
            "trainer fsdp1 --device-assert", "had a device error on samples 18, 19, 22, 23", id="trainer-fsdp1"
        ),
        pytest.param("lightning zero3 --stream", "raised on batch 6 of the stream", id="lightning-zero3"),
        pytest.param("lightning fsdp1", "raised on samples 10, 11", id="lightning-fsdp1"),
    ],
)
def test_a_sharded_job_skips_the_step_of_a_bad_token(null_gpu_job, arguments, cause):
    job = null_gpu_job(f"{SCRIPT} {arguments}", compute=True)
    spoil(job, 23)
    assert job.run("--set", "data.max_quarantined=10", timeout=400) == 0, job.story()
    assert (job.verdict["quarantined"], len(job.verdict["attempts"])) == (["s000003"], 3)
    assert f"step 3, in which rank 1 {cause}" in job.output()
    if "--device-assert" in arguments:
        assert [one["step_range"] for one in job.verdict["incidents"] if not one["suspicion"]] == [[3, 3]] * 2
    check_training(job, skipped={3})


@pytest.mark.parametrize(("framework", "step"), [("trainer", 3), ("lightning", 1)])
def test_nothing_stays_skipped_if_the_next_step_raises_too(make_job, framework, step):
    job = make_job(f"{SCRIPT} {framework} cpu", extra="data: {max_quarantined: 10}\n")
    spoil(job, 8 * step - 1, 8 * step)
    assert job.run() != 0, job.story()
    assert (job.verdict["quarantined"], len(job.verdict["attempts"])) == ([], 3)
    assert f"and a resume repeats step {step}" in job.verdict["reason"]

    spoil(job)
    assert job.zrun("resume").returncode == 0, job.story()
    check_training(job, skipped=set(), risks=["code-changed"])
    assert job.verdict["resume_risks"][0]["what"].startswith(str(job.folder / "bad_rows.json"))


@pytest.mark.parametrize("framework", ["trainer", "lightning"])
def test_skip_batches_leaves_out_the_steps(make_job, framework):
    job = make_job(f"{SCRIPT} {framework} cpu --stream", extra="data: {max_quarantined: 0}\n")
    spoil(job, 23, 24)
    assert job.run() != 0, job.story()
    assert len(job.verdict["attempts"]) == 2

    resumed = job.zrun("resume", "--step", "2", "--skip-batches", "3-4")
    assert resumed.returncode == 0, resumed.stderr + job.story()
    check_training(job, skipped={3, 4})
