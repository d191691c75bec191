"""A run that an earlier release preempted resumes and ends with the weights that the release would have produced."""

import json
from pathlib import Path

import pytest
from tests.e2e.conftest import make_job  # noqa: F401 - a fixture
from tests.golden import runs
from tests.golden.scripts.unedited import STEPS_PER_EPOCH
from tests.support.golden.releases import ROUNDING

HERE = Path(__file__).parent
IN_CI = {
    "0.1.0": {"ddp"},
    "0.2.0": {"fsdp"},
    "0.3.0.dev0-bb1ae0d6": {"unedited-lightning"},
    "0.5.0": {"unedited-trainer"},
}
SAVED_ONLY_TENSOR_ATTRIBUTES = "0.3.0.dev0-0eb8d70c"


def each_archive(script):
    cases = []
    for archive in sorted(HERE.glob("*/run-*.tar.xz")):
        release = archive.parent.name
        name = archive.name.removeprefix("run-").removesuffix(".tar.xz")
        if runs.RUNS[name].script == script:
            marks = () if name in IN_CI.get(release, ()) else pytest.mark.long
            cases.append(pytest.param(archive, id=f"{name}-{release}", marks=marks))
    return pytest.mark.parametrize("archive", cases)


def read(job, name):
    return json.loads((job.folder / name).read_text())


def resume(job, archive):
    """Check what holds for every run, and return the step at which it was preempted."""
    runs.unpack(archive, job.folder)
    before = job.verdict
    assert job.run() == 0, job.story()
    after = job.verdict
    seeded = json.loads((job.run_dir / "spec.json").read_text())["seed_explicit"]
    assert seeded == (archive.parent.name == "0.1.0"), "only 0.1.0 seeded every job"
    assert before.keys() <= after.keys()
    assert (after["job"], after["resume_risks"]) == (before["job"], [])
    assert [attempt["outcome"] for attempt in after["attempts"]] == ["preempted", "finished"]
    saved_step = before["checkpoints"][-1]["step"]
    assert f"all ranks stopped after step {saved_step} and saved it" in before["reason"]
    assert after["attempts"][1]["resumed_from"]["step"] == saved_step > 0
    assert read(job, "weights.json") == pytest.approx(read(job, "expected.json"), abs=ROUNDING)
    return saved_step


@each_archive("train.py")
def test_a_preempted_run_resumes(make_job, archive: Path):  # noqa: F811
    resume(make_job("train.py"), archive)


@each_archive("unedited.py")
def test_an_unedited_script_resumes_from_zruns_state(make_job, archive: Path):  # noqa: F811
    job = make_job("unedited.py")
    step = resume(job, archive)
    assert STEPS_PER_EPOCH < step < 2 * STEPS_PER_EPOCH
    assert f"resuming from zrun's state of step {step}" in job.output()
    history = read(job, "history.json")
    expected = read(job, "expected-history.json")
    assert history["losses"] == pytest.approx(expected["losses"], abs=1e-4)  # transformers 4 logs four decimals
    assert history["tensor"] == pytest.approx(expected["tensor"], abs=ROUNDING)
    assert history.get("state") == expected.get("state")  # since 0.5.0
    if archive.parent.name != SAVED_ONLY_TENSOR_ATTRIBUTES:
        assert history["counter"] == expected["counter"]
        assert history["object"] == pytest.approx(expected["object"], abs=1e-3)  # it has a sum over all steps
