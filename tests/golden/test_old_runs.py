"""A run that an earlier release preempted resumes and ends with the weights that the release would have produced."""

import json
from pathlib import Path

import pytest
from tests.e2e.conftest import make_job  # noqa: F401 - a fixture
from tests.golden import runs
from tests.golden.test_old_journals import each_release


@pytest.mark.extended
@each_release
@pytest.mark.parametrize("strategy", runs.NPROC)
def test_a_preempted_run_resumes(make_job, release: Path, strategy):  # noqa: F811
    job = make_job("train.py")
    runs.unpack(release / f"run-{strategy}.tar.xz", job.folder)
    before = job.verdict
    assert job.run() == 0, job.story()
    after = job.verdict
    seeded = json.loads((job.run_dir / "spec.json").read_text())["seed_explicit"]
    assert seeded == (release.name == "0.1.0"), "only 0.1.0 seeded every job"
    assert before.keys() <= after.keys()
    assert (after["job"], after["resume_risks"]) == (before["job"], [])
    assert [attempt["outcome"] for attempt in after["attempts"]] == ["preempted", "finished"]
    assert after["attempts"][1]["resumed_from"]["step"] == before["step"] > 0
    weights, expected = (json.loads((job.folder / name).read_text()) for name in ("weights.json", "expected.json"))
    assert weights == pytest.approx(expected, abs=1e-5)  # CPUs and torch versions round differently
