"""A script's own blocking saves are named in each kind of loop, and do not count as training."""

from pathlib import Path

import pytest

pytestmark = [pytest.mark.long, pytest.mark.extended, pytest.mark.timeout(600)]

SCRIPT = Path(__file__).with_name("scripts") / "slow_saves.py"
SLEPT_S = 18.0
"""In all of the script's saves but the last."""


@pytest.mark.parametrize(
    ("loop", "remedy"), [("lightning", "ModelCheckpoint"), ("session", "checkpoint.every"), ("plain", "async_save")]
)
def test_the_finding_and_the_figures(make_job, loop, remedy):
    job = make_job(f"{SCRIPT} {loop}", every=1000)
    assert job.run(timeout=400) == 0, job.story()

    verdict = job.verdict
    (finding,) = [finding for finding in verdict["findings"] if finding["code"] == "slow-saves"]
    assert finding["text"] in job.output()
    assert remedy in finding["hint"]
    assert verdict["time"]["save"] * verdict["time"]["seconds"] >= SLEPT_S - 0.1

    (attempt,) = verdict["attempts"]
    running_s = attempt["ended_at_s"] - attempt["started_at_s"]
    assert verdict["goodput"] * attempt["duration_s"] <= running_s - SLEPT_S
