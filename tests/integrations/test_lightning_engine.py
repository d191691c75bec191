"""An unedited Lightning script is saved and resumed by zrun's engine, and computes what it does under plain torchrun."""

import json
from pathlib import Path

import pytest
from tests.support import references
from tests.support.integrations.traces import PREEMPTED, outputs, resumes, traces, warnings

SCRIPT = Path(__file__).parent / "scripts" / "engine_pl.py"


def under_torchrun(cases, nproc=2):
    return references.under_torchrun(SCRIPT, cases, nproc, uses_zrun="callback" in cases)


def with_saves(found, *batches):
    """At a stop after so many batches, Lightning saves too, unless it has just done so at the end of an epoch."""
    for name, count in ((name, count) for name, _ in list(found) for count in batches if count % 8):
        found[name, f"saved in epoch {count // 8}"].add(str(count))
    return found


@pytest.fixture
def under_zrun(make_job):
    def make(cases, faults, nproc=2, memory="1 steps", extra="", **variables):
        options = {"every": 500, "restart": "max_restarts: 20", "env": {"FAULTS": faults} | variables}
        return make_job(f"{SCRIPT} {cases}", nproc=nproc, memory=memory, extra=extra, **options)

    return make


@pytest.mark.extended
def test_a_killed_and_preempted_fit_equals_the_undisturbed_one(under_zrun):
    """Each attempt has another output folder. The last fault comes after the training."""
    reference = under_torchrun("plain")
    job = under_zrun("plain", "kill:13,term:19,kill:test", memory="auto")
    assert job.run(timeout=300) == PREEMPTED, job.story()
    stopped = job.verdict["checkpoints"][-1]["step"]
    assert 19 <= stopped < 32
    assert job.zrun("resume", "toy", timeout=300).returncode == 0, job.story()
    killed, preempted = (attempt["resumed_from"] for attempt in job.verdict["attempts"][1:3])
    assert (killed["tier"], 8 <= killed["step"] < 13) == ("memory", True), job.story()
    assert preempted == {"tier": "disk", "step": stopped}, job.story()
    assert "zrun: resuming from zrun's state of step 32" in [line["msg"] for line in job.log_lines(4, 0)]
    assert traces(job.folder) == with_saves(traces(reference), stopped), job.story()
    assert job.verdict["resume_risks"] == []
    assert [warnings(job, attempt) for attempt in (1, 2, 3, 4)] == [[]] * 4


@pytest.mark.long
@pytest.mark.parametrize(
    ("cases", "faults"),
    [
        ("workers persistent stream stateful accumulate manual reload two-loaders", "kill:14"),
        ("early averaging callback", "kill:17"),
        ("persistent stream", "kill:3"),
    ],
)
def test_loaders_loops_and_callbacks(under_zrun, cases, faults):
    reference = under_torchrun(cases, nproc=1)
    job = under_zrun(cases, faults, nproc=1, PACKAGE="pytorch_lightning")
    assert job.run(timeout=600) == 0, job.story()
    assert [tier for tier, _ in resumes(job)] == ["memory"] * len(cases.split()), job.story()
    assert traces(job.folder) == traces(reference), job.story()
    assert job.verdict["resume_risks"] == []


@pytest.mark.long
def test_a_save_between_two_optimizer_steps_is_repeated_and_nothing_else_differs(under_zrun):
    """Gradients are not saved, so the restart goes back to before the validation in batch 12."""
    expected = traces(under_torchrun("accumulate", nproc=1))
    job = under_zrun("accumulate", "kill:14", nproc=1, SECOND="1")
    assert job.run(timeout=300) == 0, job.story()
    found = traces(job.folder)
    (kept,), (usually_kept,) = (map(json.loads, one.pop(("trace.accumulate.0", "kept"))) for one in (found, expected))
    assert found == expected, job.story()
    assert kept == sorted([*usually_kept, "epoch=1-step=4-v1.ckpt"])


@pytest.mark.long
@pytest.mark.disables_hooks
def test_an_error_on_one_rank_and_unsavable_state_cost_one_notice_each(under_zrun):
    reference = under_torchrun("unsavable plain")
    job = under_zrun("unsavable plain", "fail:3")
    assert job.run(timeout=300) == 0, job.story()
    assert job.verdict["incidents"] == []
    assert traces(job.folder) == traces(reference)
    assert outputs(job.folder) == outputs(reference)
    unsupported, failed = warnings(job)
    assert "Unsavable.state_dict()" in unsupported
    assert "ZeroDivisionError" in failed


@pytest.mark.long
def test_lightnings_own_checkpoint_keeps_the_best_models_too(under_zrun):
    job = under_zrun("unsavable", "kill:27", nproc=1)
    assert job.run(timeout=300) == 0, job.story()
    kept = sorted(path.name for path in (job.folder / "out/unsavable/10-15-02").iterdir())
    assert kept == ["epoch=1-step=16.ckpt", "epoch=2-step=24.ckpt", "last.ckpt"]


@pytest.mark.long
def test_a_stop_between_the_steps_of_two_optimizers(under_zrun):
    reference = under_torchrun("manual")
    job = under_zrun("manual", "term:5,term:13")
    assert job.run(timeout=300) == PREEMPTED, job.story()
    assert [job.zrun("resume", "toy", timeout=300).returncode for _ in range(2)] == [PREEMPTED, 0], job.story()
    assert [tier for tier, _ in resumes(job)] == ["disk"] * 2
    assert traces(job.folder) == with_saves(traces(reference), *(step // 2 for _, step in resumes(job))), job.story()


@pytest.mark.long
@pytest.mark.parametrize("cases", ["zero2 zero3", "fsdp2 fsdp1"], ids=["deepspeed", "fsdp"])
def test_sharded_strategies(under_zrun, cases):
    reference = under_torchrun(cases)
    job = under_zrun(cases, "kill:13")
    assert job.run(timeout=600) == 0, job.story()
    assert [tier for tier, _ in resumes(job)] == ["memory"] * 2, job.story()
    assert traces(job.folder) == traces(reference), job.story()
