"""An unedited Trainer is saved and resumed by zrun's engine, and computes what it does under plain torchrun."""

import json
from pathlib import Path

import pytest
from tests.support import references
from tests.support.integrations.traces import OFFLINE, PREEMPTED, outputs, resumes, traces, warnings

SCRIPT = Path(__file__).parent / "scripts" / "engine_hf.py"


def histories(folder):
    return {tuple(path.name.split(".")[1:]): json.loads(path.read_text()) for path in folder.glob("history.*")}


def after_resumes(reference, steps):
    """The log histories after each case has resumed from its step: up to there, every rank has rank 0's entries."""
    found = histories(reference)
    return {
        (case, rank): [
            first if own["step"] <= steps[case] else own for first, own in zip(found[case, "0"], history, strict=True)
        ]
        for (case, rank), history in found.items()
    }


def under_torchrun(cases, nproc=2):
    return references.under_torchrun(SCRIPT, cases, nproc, uses_zrun="callback" in cases)


@pytest.fixture
def under_zrun(make_job):
    def make(cases, faults, nproc=2, memory="auto", **variables):
        environment = OFFLINE | {"FAULTS": faults} | variables
        return make_job(
            f"{SCRIPT} {cases}", nproc=nproc, every=500, memory=memory, restart="max_restarts: 20", env=environment
        )

    return make


@pytest.mark.extended
def test_a_killed_and_then_preempted_training_equals_the_undisturbed_one(under_zrun):
    reference = under_torchrun("distilling")
    job = under_zrun("distilling", "kill:15,term:23")
    assert job.run(timeout=300) == PREEMPTED, job.story()
    (stopped,) = (checkpoint["step"] for checkpoint in job.verdict["checkpoints"])
    assert 23 <= stopped < 30
    (manifest,) = job.run_dir.glob("checkpoints/step-*/manifest.json")
    earlier_s = json.loads(manifest.read_text())["values"]["progress"]["run_state"]["position"]["seconds"]
    assert job.zrun("resume", "toy", timeout=300).returncode == 0, job.story()
    (tier, step), after_preemption = resumes(job)
    assert (tier, 10 <= step < 15, after_preemption) == ("memory", True, ("disk", stopped)), job.story()
    assert traces(job.folder) == traces(reference), job.story()
    assert histories(job.folder) == after_resumes(reference, {"distilling": stopped})
    assert float((job.folder / "runtime.distilling.0").read_text()) > earlier_s
    assert set(outputs(job.folder)) == set(outputs(reference))  # a regular save has replaced that of the stop
    assert job.verdict["resume_risks"] == []
    assert [warnings(job, attempt) for attempt in (1, 2, 3)] == [[], [], []]


@pytest.mark.long
def test_streams_workers_epoch_ends_early_stopping_and_the_callback(under_zrun):
    cases = "stream workers epoch-end early callback"
    reference = under_torchrun(cases)
    job = under_zrun(cases, "kill:13", memory="1 steps")
    assert job.run(timeout=600) == 0, job.story()
    assert [tier for tier, _ in resumes(job)] == ["memory"] * 5, job.story()
    assert histories(job.folder) == after_resumes(reference, dict.fromkeys(cases.split(), 12))
    assert traces(job.folder) == traces(reference), job.story()
    assert job.verdict["resume_risks"] == []


@pytest.mark.long
@pytest.mark.disables_hooks
def test_an_error_on_one_rank_and_an_unsupported_trainer_cost_one_notice_each(under_zrun):
    reference = under_torchrun("batch-search callback")
    job = under_zrun("batch-search callback", "fail:3", memory="1 steps")
    assert job.run(timeout=300) == 0, job.story()
    assert job.verdict["incidents"] == []
    assert (traces(job.folder), histories(job.folder)) == (traces(reference), histories(reference))
    unsupported, failed = warnings(job)
    assert "auto_find_batch_size" in unsupported
    assert "ZeroDivisionError" in failed
    assert not list(job.run_dir.glob("checkpoints/step-*"))


@pytest.mark.long
@pytest.mark.disables_hooks
@pytest.mark.parametrize("nproc", [1, 2])
def test_the_training_after_an_error_is_saved_and_resumes(under_zrun, nproc):
    reference = under_torchrun("plain epoch-end", nproc)
    job = under_zrun("plain epoch-end", "fail:3:plain,kill:7:epoch-end", nproc, memory="1 steps")
    assert job.run(timeout=300) == 0, job.story()
    assert [tier for tier, _ in resumes(job)] == ["memory"], job.story()
    assert "resuming from zrun's state of step 6" in str(job.log_lines(2, 0))
    assert traces(job.folder) == traces(reference), job.story()
    assert job.output().count("takes no snapshots") == 1


@pytest.mark.long
def test_a_damaged_state_gives_way_to_trainers_checkpoint(under_zrun):
    job = under_zrun("plain", "term:13")
    assert job.run(timeout=300) == PREEMPTED, job.story()
    stopped = job.verdict["checkpoints"][-1]["step"]
    for path in job.run_dir.glob("checkpoints/step-*/*.safetensors"):
        start = 8 + int.from_bytes((content := path.read_bytes())[:8], "little")
        path.write_bytes(content[:start] + bytes(byte ^ 1 for byte in content[start:]))
    assert job.zrun("resume", "toy", timeout=300).returncode == 0, job.story()
    assert job.verdict["attempts"][-1]["resumed_from"]["step"] == stopped, job.story()
    assert not [line for line in job.log_lines(job.verdict["attempt"], 0) if "zrun's state" in line["msg"]]


@pytest.mark.long
@pytest.mark.parametrize("cases", ["zero2 zero3", "fsdp2 fsdp1"], ids=["deepspeed", "fsdp"])
def test_sharded_models(under_zrun, cases):
    reference = under_torchrun(cases)
    job = under_zrun(cases, "kill:13", memory="1 steps")
    assert job.run(timeout=600) == 0, job.story()
    assert [tier for tier, _ in resumes(job)] == ["memory"] * 2, job.story()
    assert histories(job.folder) == after_resumes(reference, dict.fromkeys(cases.split(), 12))
    assert traces(job.folder) == traces(reference), job.story()
