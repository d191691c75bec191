"""What a new user tries first: the README's job and the doctor. A healthy GPU must get no complaint."""

import re

from tests.gpu import checks
from tests.gpu.trials import Doctor, Load, ReadmeJob, Turn, each


@each(ReadmeJob(name="readme-job", ranks=2, turn=Turn.QUIET))
def test_the_readmes_job_recovers_from_a_frozen_rank(trial, logs):
    checks.check_succeeded(logs)
    assert logs.printed_at("training on cuda"), "the job has not used the GPU"
    checks.check_cause(logs, kind="stopped", rank=logs.noted("frozen_rank")[0])
    assert logs.verdict["attempts"][1]["resumed_step"] >= 50
    checks.check_resumed(logs, can_verify=False)  # the script does not record whether it has repeated a step
    checks.check_no_complaints(logs)


@each(Doctor(name="doctor", turn=Turn.FIRST))
def test_the_doctor_passes(trial, logs):
    """Its timings may be warnings, because other jobs use the GPU meanwhile."""
    checks.check_played(logs)
    report = "\n".join(logs.console).rpartition("```text")[2]
    results = {subject: severity for severity, subject in re.findall(r"^(\w+) +([\w-]+):", report, re.MULTILINE)}
    assert logs.noted("exit_status") == [0], report
    subjects = ("node-check", "weights", "kill", "hang", "overlap", "resume", "contexts")
    assert [subject for subject in subjects if results.get(subject) != "ok"] == [], report
    assert "refused to pin" not in report


@each(Load(name="throttling", turn=Turn.ALONE))
def test_a_gpu_under_an_ordinary_load_is_healthy_and_not_throttled(trial, logs):
    checks.check_succeeded(logs)
    samples = logs.records("sample")
    assert all(sample["gpus"] for sample in samples), f"NVML gave no readings: {samples[0]}"
    assert max(sample["utilization"] for sample in samples) > 0.5, "NVML did not show the load"
    assert any(sample["working"] for sample in samples), "NVML showed no memory traffic"
    complaints = [text for sample in samples for text in (*sample["problems"], *sample["throttled"].values())]
    assert not complaints, f"in {len(samples)} samples, zrun reports: {complaints}"
