"""Recovery from memory on the CPU: the job resumes after a step that every rank finished, bit for bit."""

from collections.abc import Callable
from typing import Any

import pytest
from tests.e2e.conftest import SCRIPTS, Job

MakeJob = Callable[..., Job]
WeightsOf = Callable[..., str]
STEPS = 30
WATCHED = "watchdog: {patience: 2s}\n"


def script(strategy: str, steps: int = STEPS) -> str:
    return f"{SCRIPTS / 'keeps.py'} {strategy} {steps}"


def done(job: Job) -> dict[int, list[int]]:
    """attempt -> the steps that rank 0 or 1 ended, as they printed it."""
    found: dict[int, list[int]] = {}
    for attempt in range(1, len(job.verdict["attempts"]) + 1):
        lines = [line["msg"] for rank in (0, 1) for line in job.log_lines(attempt, rank)]
        found[attempt] = sorted({int(text.split()[1]) for text in lines if text.startswith("done ")})
    return found


def comes_back_from_memory(job: Job, weights: str, faults: int = 1) -> list[int]:
    """Run the job, and return the step that it resumed from after each fault."""
    assert job.run(timeout=300) == 0, job.story()
    attempts = job.verdict["attempts"]
    assert [attempt["outcome"] for attempt in attempts] == ["fault"] * faults + ["finished"], job.story()
    ended = done(job)
    for attempt in attempts[1:]:
        assert attempt["resumed_from"]["tier"] == "memory", job.story()
        assert ended[attempt["attempt"]][0] == attempt["resumed_from"]["step"] + 1
    assert job.weights() == weights
    return [attempt["resumed_from"]["step"] for attempt in attempts[1:]]


# A job's faults are in steps 13, 23 and so on, three steps after a snapshot.
JOBS = {
    ("ddp", 2): [
        "kill:0:{}:forward",
        "kill:1:{}:backward",
        "raise:1:{}:forward",
        "sleep:1:{}:forward",
        "stop:1:{}:forward",
        "kill:0:{}:stepped",
        "raise:0:{}:inside",
        "raise:0:{}:stepped",
    ],
    ("ddp", 3): ["kill:0:{}:reduced", "kill:2:{}:inside"],
    ("ddp", 4): ["kill:3:{}:backward"],
    ("zero1", 2): ["kill:1:{}:forward", "raise:0:{}:forward"],
    ("zero1", 3): ["raise:2:{}:stepped"],
    ("fsdp", 2): ["kill:1:{}:forward", "raise:1:{}:stepped", "raise:1:{}:forward"],
    ("fsdp", 3): ["raise:0:{}:backward"],
    ("hsdp", 4): ["kill:1:{}:forward", "raise:3:{}:backward", "kill:0:{}:stepped"],
}


@pytest.mark.timeout(900)
@pytest.mark.parametrize(("strategy", "nproc"), JOBS)
def test_the_job_resumes_from_the_newest_snapshot(make_job, weights_of, strategy, nproc):
    faults = {13 + 10 * place: fault for place, fault in enumerate(JOBS[strategy, nproc])}
    run = script(strategy, max(faults) + 17)
    undisturbed = weights_of(run, nproc)
    planned = " ".join(fault.format(step) for step, fault in faults.items())
    options = {"every": 1000, "memory": "5 steps", "extra": WATCHED, "restart": "budgets: {crash: 10}"}
    job = make_job(f"{run} {planned}", nproc=nproc, **options)
    resumes = comes_back_from_memory(job, undisturbed, len(faults))
    assert resumes == [step - 3 for step in faults]


@pytest.mark.long
def test_without_a_copy_in_memory_the_disk_is_the_last_resort(make_job: MakeJob, weights_of: WeightsOf) -> None:
    undisturbed = weights_of(script("ddp"))
    job = make_job(f"{script('ddp')} kill:1:13:forward", every=10, memory="off")
    assert job.run() == 0, job.story()
    assert job.verdict["attempts"][1]["resumed_from"]["tier"] == "disk"
    assert job.weights() == undisturbed


@pytest.mark.long
def test_a_kill_in_a_step_that_ends_with_a_save_repeats_that_step(make_job: MakeJob, weights_of: WeightsOf) -> None:
    undisturbed = weights_of(script("ddp"))
    job = make_job(f"{script('ddp')} kill:1:20:reduced", every=20, memory="5 steps")
    assert comes_back_from_memory(job, undisturbed) == [15]


@pytest.mark.long
def test_a_copy_in_memory_is_listed_among_the_checkpoints_while_it_is_there(make_job: MakeJob) -> None:
    job = make_job(f"{SCRIPTS / 'keeps.py'} fsdp 5000 kill:1:20:forward", every=1000, memory="5 steps")
    job.start()

    def listed(after: int) -> list[dict[str, Any]]:
        status = job.status()
        found = [one for one in status.get("checkpoints", []) if one["tier"] == "memory" and one["step"] > after]
        return found if status.get("attempt") == 2 else []

    first = job.until("the copy it went on from", lambda: listed(14))
    assert [one["state"] for one in first] == ["complete"]
    assert first[0]["bytes"] > 0
    assert len(job.until("a newer copy", lambda: listed(15))) == 1
    job.zrun("stop", "--now")
    assert job.finish() == 103
    assert {one["tier"] for one in job.verdict["checkpoints"]} == {"disk"}
